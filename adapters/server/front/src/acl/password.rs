//! Checks passwords, which takes some milliseconds of a core and some memory on purpose.

use crate::node::Node;
use crate::sync::{Mutex, Permit, Semaphore, Timers};
use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use quorate::Instant;
use ring::hmac;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

/// Hashes with other parameters could take any time and memory.
const HASH_PREFIX: &str = "$argon2id$v=19$m=19456,t=2,p=1$";
const SALT_BYTES: usize = 16;
/// Maximum number of hashes that are computed at the same time. Each takes 19 MiB.
const HASHERS: usize = 2;
/// An address gets no reply to a wrong password, and no further attempt, before this time is over.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_secs(1);
/// Number of addresses from which on those that can log in at once are forgotten.
const KEPT_ADDRESSES: usize = 64;
/// Maximum number of remembered passwords, and the time for which each is remembered.
const REMEMBERED: usize = 1024;
const REMEMBERED_TIME: Duration = Duration::from_secs(600);

/// Returns true if a text is the hash of a password.
pub(super) fn is_hash(text: &str) -> bool {
    text.starts_with(HASH_PREFIX) && PasswordHash::new(text).is_ok()
}

/// Computes hashes, a few at a time, and takes care that an address that guesses passwords does not delay
/// others.
#[derive(Debug)]
pub(super) struct Passwords {
    node: Arc<Node>,
    hashers: Semaphore,
    /// Each address has one attempt at a time.
    addresses: Mutex<BTreeMap<IpAddr, Arc<Address>>>,
    remembered: Arc<Remembered>,
    /// Wrong passwords, each for a user with its hashes. Who repeats one learns nothing, so it does not delay
    /// others: a program that has an old password would lock out all programs at its address.
    wrong: Arc<Remembered>,
}

#[derive(Debug)]
struct Address {
    turn: Semaphore,
    /// The next attempt does not begin before this time.
    next: Mutex<Instant>,
}

/// The passwords that were correct lately, so that clients that connect again do not wait for each other; or
/// those that were wrong. Only this process can check them, and each counts for the hash with which it was
/// compared. So it ends with that.
#[derive(Debug)]
struct Remembered {
    key: hmac::Key,
    timers: Timers,
    /// The latest first.
    tags: Mutex<VecDeque<(Instant, hmac::Tag)>>,
}

impl Remembered {
    fn new(node: &Node) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, node.secret_bytes().as_ref());
        Self { key, timers: node.timers.clone(), tags: Mutex::default() }
    }

    fn tag(&self, password: &[u8], hash: &str) -> hmac::Tag {
        // No hash contains a zero byte.
        hmac::sign(&self.key, &[hash.as_bytes(), b"\0", password].concat())
    }

    fn contains(&self, password: &[u8], hash: &str) -> bool {
        let tag = self.tag(password, hash);
        let mut tags = self.tags.lock();
        while tags.back().is_some_and(|(since, _)| self.timers.now().since(*since) > REMEMBERED_TIME) {
            tags.pop_back();
        }
        tags.iter().any(|(_, known)| known.as_ref() == tag.as_ref())
    }

    fn add(&self, password: &[u8], hash: &str) {
        let tag = self.tag(password, hash);
        let mut tags = self.tags.lock();
        tags.push_front((self.timers.now(), tag));
        tags.truncate(REMEMBERED);
    }
}

/// The turn of an address to log in. Unless it is released, the address has to wait, even if the client does
/// not.
#[derive(Debug)]
pub(super) struct Attempt {
    address: Arc<Address>,
    _turn: Permit,
    begun_at: Instant,
}

impl Attempt {
    /// The next client of the address does not have to wait.
    pub(super) fn release(self) -> Self {
        *self.address.next.lock() = self.begun_at;
        self
    }

    /// Returns true if the password is a new guess.
    pub(super) fn is_guess(&self) -> bool {
        *self.address.next.lock() > self.begun_at
    }

    /// Waits until the client may know that it failed.
    pub(super) fn fail(self, timers: &Timers) -> impl Future<Output = ()> + use<> {
        timers.sleep_until(self.begun_at.after(WRONG_PASSWORD_PAUSE))
    }
}

impl Passwords {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let [remembered, wrong] = [(); 2].map(|()| Arc::new(Remembered::new(&node)));
        Self { node, hashers: Semaphore::new(HASHERS), addresses: Mutex::default(), remembered, wrong }
    }

    /// Waits for the turn of an address.
    pub(super) async fn attempt(&self, from: IpAddr) -> Attempt {
        let timers = &self.node.timers;
        let address = {
            let mut addresses = self.addresses.lock();
            if addresses.len() > KEPT_ADDRESSES {
                addresses
                    .retain(|_, address| !address.turn.is_unused() || *address.next.lock() > timers.now());
            }
            let new = || Arc::new(Address { turn: Semaphore::new(1), next: Mutex::default() });
            Arc::clone(addresses.entry(network(from)).or_insert_with(new))
        };
        let turn = address.turn.acquire(1).await;
        let next = *address.next.lock();
        timers.sleep_until(next).await;
        let begun_at = timers.now();
        *address.next.lock() = begun_at.after(WRONG_PASSWORD_PAUSE);
        Attempt { address, _turn: turn, begun_at }
    }

    /// Compares a password with the hashes of a user, who has none if it does not exist. If the future is
    /// dropped, the attempt ends with the computation. `None` if that has failed.
    pub(super) async fn verify(
        &self,
        attempt: Attempt,
        user: &str,
        password: &[u8],
        hashes: &[String],
    ) -> Option<(Attempt, bool)> {
        if hashes.iter().any(|hash| self.remembered.contains(password, hash)) {
            return Some((attempt.release(), true));
        }
        let compared = format!("{user:?} {}", hashes.concat());
        if self.wrong.contains(password, &compared) {
            return Some((attempt.release(), false));
        }
        let (password, hashes) = (password.to_vec(), hashes.to_vec());
        let (remembered, wrong) = (Arc::clone(&self.remembered), Arc::clone(&self.wrong));
        self.compute(move || match hashes.iter().find(|hash| matches(&password, hash)) {
            Some(hash) => {
                remembered.add(&password, hash);
                (attempt.release(), true)
            }
            None => {
                wrong.add(&password, &compared);
                (attempt, false)
            }
        })
        .await
    }

    /// The hash of a new password.
    pub(super) async fn hash(&self, password: &[u8]) -> Option<String> {
        let (password, salt) = (password.to_vec(), self.node.secret_bytes());
        let hash =
            move || Argon2::default().hash_password_with_salt(&password, &salt.as_ref()[..SALT_BYTES]).ok();
        Some(self.compute(hash).await??.to_string())
    }

    /// The hash of this password, if the list has one.
    pub(super) async fn find(&self, password: &[u8], hashes: &[String]) -> Option<String> {
        let (password, hashes) = (password.to_vec(), hashes.to_vec());
        self.compute(move || hashes.into_iter().find(|hash| matches(&password, hash))).await?
    }

    async fn compute<T: Send + 'static>(&self, compute: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = self.hashers.acquire(1).await;
        self.node.run_job(move |_| (compute(), permit).0).await
    }
}

fn matches(password: &[u8], hash: &str) -> bool {
    PasswordHash::new(hash).is_ok_and(|hash| Argon2::default().verify_password(password, &hash).is_ok())
}

/// An owner of IPv6 addresses has at least all of a /64 network.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::Time;
    use futures_util::FutureExt;

    fn passwords() -> Passwords {
        Passwords::new(Node::for_tests())
    }

    fn pass(timers: &Timers, time: Duration) {
        timers.set(Time { now: timers.after(time), ..Time::default() });
    }

    #[test]
    fn only_the_password_matches_its_hash() {
        let passwords = passwords();
        let hashes = [passwords.hash(b"secret").now_or_never().flatten().expect("it is computed at once")];
        assert!(is_hash(&hashes[0]) && !is_hash(&hashes[0].replace("m=19456", "m=99999999")));
        let verify = |password: &[u8]| {
            pass(&passwords.node.timers, WRONG_PASSWORD_PAUSE);
            let attempt = passwords.attempt([127, 0, 0, 1].into()).now_or_never().expect("its turn");
            passwords
                .verify(attempt, "ann", password, &hashes)
                .now_or_never()
                .flatten()
                .map(|(_, is_valid)| is_valid)
        };
        assert_eq!([&b"secret"[..], b"other", b""].map(verify), [true, false, false].map(Some));

        // A client that connects again does not need them.
        let _busy = passwords.hashers.try_acquire(HASHERS);
        assert_eq!(verify(b"secret"), Some(true));
    }

    #[test]
    fn wrong_password_delays_the_next_attempt_of_its_address_only() {
        let passwords = passwords();
        let attempt = |host: u32| passwords.attempt(host.to_be_bytes().into()).now_or_never();
        drop(attempt(1000));
        // Many other addresses do not make the node forget it.
        for host in [0, 0].into_iter().chain(0..=2 * KEPT_ADDRESSES as u32) {
            attempt(host).expect("it has not failed").release();
        }
        assert!(attempt(1000).is_none());
        pass(&passwords.node.timers, WRONG_PASSWORD_PAUSE);
        assert!(attempt(1000).is_some());
    }

    #[test]
    fn correct_password_is_remembered_for_its_hash_and_for_a_while() {
        let remembered = passwords().remembered;
        remembered.add(b"secret", "old");
        assert!(remembered.contains(b"secret", "old"));
        for (password, hash) in [(&b"secret"[..], "new"), (b"other", "old"), (b"", "old")] {
            assert!(!remembered.contains(password, hash));
        }
        (0..REMEMBERED).for_each(|number| remembered.add(number.to_string().as_bytes(), "old"));
        assert!(!remembered.contains(b"secret", "old") && remembered.contains(b"0", "old"));
        pass(&remembered.timers, 2 * REMEMBERED_TIME);
        assert!(!remembered.contains(b"0", "old") && remembered.tags.lock().is_empty());
    }
}
