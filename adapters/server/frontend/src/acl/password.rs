//! Checks passwords. By design, each hash takes some milliseconds of a core and some memory.
//!
//! Behind a load balancer, an attacker and the legitimate clients have the same address. Their logins wait in
//! one queue, so a wrong guess must not occupy that queue for long. A node therefore remembers the correct
//! password of a hash after the first successful login, and then refuses wrong passwords without hashing
//! them. The delay of the error reply happens outside the queue.

use crate::node::Node;
use crate::sync::{Mutex, Semaphore, Timers};
use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use quorate::Instant;
use ring::hmac;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

/// The algorithm and parameters of every accepted hash. Other parameters could take any time and memory.
const HASH_PREFIX: &str = "$argon2id$v=19$m=19456,t=2,p=1$";
const SALT_BYTES: usize = 16;
/// Maximum number of hashes that are computed at the same time. Each takes 19 MiB.
const HASHERS: usize = 2;
/// Time from a wrong password to the next check for the same user and address.
const GUESS_INTERVAL: Duration = Duration::from_millis(10);
/// If there are more login queues than this, the idle queues are removed.
const KEPT_QUEUES: usize = 64;
/// Maximum number of remembered passwords, and the time for which each is remembered after its last use.
const REMEMBERED: usize = 1024;
const REMEMBERED_TIME: Duration = Duration::from_secs(600);

pub(super) fn is_hash(text: &str) -> bool {
    text.starts_with(HASH_PREFIX) && PasswordHash::new(text).is_ok()
}

/// Computes hashes, a few at a time, and limits the rate of guesses.
#[derive(Debug)]
pub(super) struct Passwords {
    node: Arc<Node>,
    hashers: Semaphore,
    /// One login queue for each pair of client network and user. The user is identified by its concatenated
    /// password hashes.
    queues: Mutex<BTreeMap<(IpAddr, String), Arc<Queue>>>,
    remembered: Remembered,
}

/// The logins of one user from one network, which are checked one after the other.
#[derive(Debug)]
struct Queue {
    turn: Semaphore,
    /// The next check does not begin before this time, even if the last client has disconnected.
    next_check_at: Mutex<Instant>,
}

/// A cache of verified passwords. Each is stored as an HMAC tag, under a key that only this process knows.
#[derive(Debug)]
struct Remembered {
    key: hmac::Key,
    timers: Timers,
    /// For each password hash, the tag of the correct password and the time of its last use.
    tags: Mutex<BTreeMap<String, (hmac::Tag, Instant)>>,
}

impl Remembered {
    /// Returns whether a password matches a hash. `None` if no password is remembered for that hash.
    fn check(&self, password: &[u8], hash: &str) -> Option<bool> {
        let now = self.timers.now();
        let mut tags = self.tags.lock();
        tags.retain(|_, (_, used_at)| now.since(*used_at) <= REMEMBERED_TIME);

        let (tag, used_at) = tags.get_mut(hash)?;
        *used_at = now;
        Some(hmac::verify(&self.key, password, tag.as_ref()).is_ok())
    }

    fn add(&self, password: &[u8], hash: &str) {
        let mut tags = self.tags.lock();
        if tags.len() == REMEMBERED {
            tags.pop_first();
        }
        tags.insert(hash.to_owned(), (hmac::sign(&self.key, password), self.timers.now()));
    }
}

impl Passwords {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, node.secret_bytes().as_ref());
        let remembered = Remembered { key, timers: node.timers.clone(), tags: Mutex::default() };
        Self { node, hashers: Semaphore::new(HASHERS), queues: Mutex::default(), remembered }
    }

    /// Returns true if `password` matches one of a user's `hashes`. Checks for the same user from the same
    /// network run one at a time, with a pause after each wrong password.
    pub(super) async fn verify(&self, from: IpAddr, password: &[u8], hashes: &[String]) -> bool {
        let queue = self.queue(from, hashes);
        let timers = &self.node.timers;
        let _turn = queue.turn.acquire(1).await;
        let allowed_at = *queue.next_check_at.lock();
        timers.sleep_until(allowed_at).await;

        // The pause is set before the check, so that a client cannot avoid it by disconnecting.
        *queue.next_check_at.lock() = timers.after(GUESS_INTERVAL);
        let begun_at = timers.now();
        let mut is_correct = self.find(password, hashes).await.is_some();
        // A node drops the byte order mark of its password file. A client may send that of its own copy.
        if !is_correct && let Some(password) = password.strip_prefix("\u{feff}".as_bytes()) {
            is_correct = self.find(password, hashes).await.is_some();
        }

        // After a wrong password, the next check starts no earlier than twice the duration of this check
        // after its start. Guesses that need hashing therefore use at most half of a core. A longer pause
        // would delay clients with the correct password.
        let pause = GUESS_INTERVAL.max(2 * timers.now().since(begun_at));
        *queue.next_check_at.lock() = if is_correct { allowed_at } else { begun_at.after(pause) };
        is_correct
    }

    /// Returns the login queue for an address and a user's hashes, and creates the queue if necessary.
    fn queue(&self, from: IpAddr, hashes: &[String]) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        if queues.len() > KEPT_QUEUES {
            queues.retain(|_, queue| {
                !queue.turn.is_unused() || *queue.next_check_at.lock() > self.node.timers.now()
            });
        }

        let new = || Arc::new(Queue { turn: Semaphore::new(1), next_check_at: Mutex::default() });
        Arc::clone(queues.entry((network(from), hashes.concat())).or_insert_with(new))
    }

    pub(super) async fn hash(&self, password: &[u8]) -> Option<String> {
        let password = password.to_vec();
        let salt = self.node.secret_bytes();
        let hash =
            move || Argon2::default().hash_password_with_salt(&password, &salt.as_ref()[..SALT_BYTES]).ok();
        Some(self.compute(hash).await??.to_string())
    }

    /// Returns the element of `hashes` that matches `password`, if any. Runs Argon2 only for the hashes whose
    /// correct password is not cached.
    pub(super) async fn find(&self, password: &[u8], hashes: &[String]) -> Option<String> {
        let mut uncached = Vec::new();
        for hash in hashes {
            match self.remembered.check(password, hash) {
                Some(true) => return Some(hash.clone()),
                Some(false) => {}
                None => uncached.push(hash.clone()),
            }
        }
        if uncached.is_empty() {
            return None;
        }

        let owned_password = password.to_vec();
        let found =
            self.compute(move || uncached.into_iter().find(|hash| matches(&owned_password, hash))).await?;
        if let Some(hash) = &found {
            self.remembered.add(password, hash);
        }
        found
    }

    /// Runs a hash computation as a job, once fewer than `HASHERS` computations are running.
    async fn compute<T: Send + 'static>(&self, compute: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = self.hashers.acquire(1).await;
        // The permit moves into the job, because the job continues even if the client disconnects.
        self.node
            .run_job(move |_| {
                let output = compute();
                drop(permit);
                output
            })
            .await
    }
}

fn matches(password: &[u8], hash: &str) -> bool {
    PasswordHash::new(hash).is_ok_and(|hash| Argon2::default().verify_password(password, &hash).is_ok())
}

/// The network whose logins share a queue: a single IPv4 address, or the /64 prefix of an IPv6 address. An
/// attacker with one IPv6 address controls at least that whole prefix.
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
            pass(&passwords.node.timers, GUESS_INTERVAL);
            passwords.verify([127, 0, 0, 1].into(), password, &hashes).now_or_never()
        };
        assert_eq!([&b"other"[..], b"", b"secret"].map(verify), [false, false, true].map(Some));

        // From now on, neither the password nor a guess needs a hasher.
        let _busy = passwords.hashers.try_acquire(HASHERS);
        assert_eq!([&b"secret"[..], b"other"].map(verify), [true, false].map(Some));
    }

    #[test]
    fn guess_delays_the_next_login_of_its_user_and_address_only() {
        let passwords = passwords();
        for hash in ["ann", "bob"] {
            passwords.remembered.add(b"secret", hash);
        }
        let verify = |host: u32, password: &[u8], hash: &str| {
            passwords.verify(host.to_be_bytes().into(), password, &[hash.to_owned()]).now_or_never()
        };

        assert_eq!(verify(1000, b"guess", "ann"), Some(false));
        // Logins from many other addresses do not make the node forget the guess.
        for host in [0, 0].into_iter().chain(0..=2 * KEPT_QUEUES as u32) {
            assert_eq!(verify(host, b"secret", "ann"), Some(true));
        }
        assert_eq!(["ann", "bob"].map(|hash| verify(1000, b"secret", hash)), [None, Some(true)]);
        pass(&passwords.node.timers, GUESS_INTERVAL);
        assert_eq!(verify(1000, b"secret", "ann"), Some(true));
    }

    #[test]
    fn correct_password_is_remembered_for_its_hash_and_for_a_while() {
        let remembered = passwords().remembered;
        remembered.add(b"secret", "old");
        assert_eq!(["old", "new"].map(|hash| remembered.check(b"secret", hash)), [Some(true), None]);

        for hash in 0..REMEMBERED {
            remembered.add(b"secret", &hash.to_string());
        }
        assert_eq!(remembered.tags.lock().len(), REMEMBERED);

        pass(&remembered.timers, 2 * REMEMBERED_TIME);
        assert!(remembered.check(b"secret", "old").is_none() && remembered.tags.lock().is_empty());
    }
}
