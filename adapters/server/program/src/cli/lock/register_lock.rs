//! A lock in a register on stores. The rules are in [`quorate::paxos::lock`].

use super::register::Register;
use super::{LockClient, RunError};
use crate::cli::endpoint::Endpoint;
use quorate::paxos::Change;
use quorate::paxos::lock::{Lease, Lock, LockChange, Observer};
use quorate::{Instant, Rng};
use quorate_server_client::clock;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Shortest pause before a held lock is read again. The longest is three times as long.
const POLL_MILLIS: u64 = 50;
/// Shortest and longest time limit for a store.
const STORE_TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// A client that waits for the lock or holds it.
#[derive(Debug)]
pub(super) struct RegisterLock {
    register: Register,
    observer: Observer,
    rng: Rng,
    /// Random number of this client.
    holder: u64,
    ttl: Duration,
    /// The fencing token and the expiry time of the lease, while this client holds the lock.
    token: u64,
    expires_at: Duration,
    /// True if the register may contain a lease of this client.
    has_proposed: bool,
}

impl RegisterLock {
    /// Connects to the stores.
    ///
    /// # Errors
    /// The stores cannot keep the lock; the message says why.
    pub(super) async fn open(
        stores: &[Endpoint],
        lock: &str,
        ttl: Duration,
        seed: u64,
    ) -> Result<Self, String> {
        let mut rng = Rng::new(seed);
        let holder = rng.next();
        let register_rng = Rng::new(rng.next());
        let register = Register::open(stores, lock, store_timeout(ttl), register_rng).await?;

        Ok(Self {
            register,
            observer: Observer::default(),
            rng,
            holder,
            ttl,
            token: 0,
            expires_at: Duration::ZERO,
            has_proposed: false,
        })
    }

    /// Time limit for a change: twice that of a store, so that one attempt can wait for a store that hangs.
    fn time_to_agree(&self) -> Duration {
        2 * store_timeout(self.ttl)
    }

    /// A new lease, and the time at which it expires for this client.
    fn new_lease(&mut self) -> (Lease, Duration) {
        let ttl_millis = u32::try_from(self.ttl.as_millis()).unwrap_or(u32::MAX);
        let lease = Lease { holder: self.holder, nonce: self.rng.next(), ttl_millis };
        (lease, Duration::from_micros(lease.expires_at(now()).as_micros()))
    }

    /// Acquires the lock if it is free or its lease has expired.
    ///
    /// # Errors
    /// The reason why the lock was not acquired.
    async fn try_acquire(&mut self) -> Result<u64, String> {
        let (lease, expires_at) = self.new_lease();
        let time_to_agree = self.time_to_agree();
        let Self { register, observer, holder, .. } = self;
        let mut acquire = |lock: &Lock| {
            // This client does not hold the lock yet, so a lease of its own stems from an abandoned attempt.
            // Rule stores.abandoned: A client does not wait for its own abandoned lease to expire.
            let abandoned = lock.lease.filter(|lease| lease.holder == *holder);
            let expired = observer.expired(now(), lock).or(abandoned);
            LockChange::Acquire { lease, expired }.apply(lock)
        };

        // Read first, so that a waiting client makes no proposals while the lock is held.
        let held = register.read().await.filter(|lock| acquire(lock).is_none());
        let held = match held {
            Some(lock) => lock,
            None => {
                self.has_proposed = true;
                match timeout(time_to_agree, register.change(acquire)).await {
                    // Another client may already have taken over a lease that has expired.
                    // Rule stores.late: A lease that expires before the stores have agreed does not count.
                    Ok(Ok(_)) if expires_at <= clock::now() => {
                        return Err("its lease expired before the stores had agreed".to_owned());
                    }
                    Ok(Ok(lock)) => {
                        self.token = lock.token;
                        self.expires_at = expires_at;
                        return Ok(lock.token);
                    }
                    Ok(Err(lock)) => lock,
                    Err(_) => {
                        return Err(format!("the stores did not agree in time ({})", register.errors()));
                    }
                }
            }
        };

        let ttl = Duration::from_millis(held.lease.map_or(0, |lease| lease.ttl_millis).into());
        let ttl = humantime::format_duration(ttl);
        Err(format!("another client holds it, or died less than {ttl} ago"))
    }
}

impl LockClient for RegisterLock {
    async fn acquire(&mut self, deadline: Duration) -> Result<u64, RunError> {
        loop {
            match self.try_acquire().await {
                Ok(token) => return Ok(token),
                Err(reason) if clock::now() >= deadline => return Err(RunError::NotAcquired(reason)),
                Err(_) => {}
            }
            let pause = POLL_MILLIS + self.rng.below(2 * POLL_MILLIS);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    fn lease_end(&self) -> Duration {
        self.expires_at
    }

    async fn keep(&mut self, margin: Duration, report: impl Fn(Duration)) -> String {
        loop {
            report(self.expires_at);
            clock::sleep_until(self.expires_at.saturating_sub(self.ttl * 2 / 3)).await;

            let (lease, expires_at) = self.new_lease();
            let token = self.token;
            let renewal = |lock: &Lock| LockChange::Renew { token, lease }.apply(lock);
            let renewed = tokio::select! {
                renewed = self.register.change(renewal) => renewed,
                () = clock::sleep_until(self.expires_at.saturating_sub(margin)) => {
                    return format!("the stores did not renew its lease in time ({})", self.register.errors());
                }
            };

            match renewed {
                Ok(_) => self.expires_at = expires_at,
                Err(_) => {
                    report(Duration::ZERO);
                    return "its lease has expired".to_owned();
                }
            }
        }
    }

    async fn release(mut self) {
        if !self.has_proposed {
            return;
        }

        let holder = self.holder;
        let release = |lock: &Lock| {
            let is_own = lock.lease.is_some_and(|lease| lease.holder == holder);
            if is_own { LockChange::Release { token: lock.token }.apply(lock) } else { None }
        };
        let released = timeout(self.time_to_agree(), self.register.change(release)).await;
        if released.is_err() {
            tracing::warn!("cannot release the lock; others get it when its lease expires");
        }
    }
}

/// The current time, in the form that [`quorate::paxos::lock`] uses.
fn now() -> Instant {
    Instant::from_micros(u64::try_from(clock::now().as_micros()).unwrap_or(u64::MAX))
}

/// Time limit for a store; leaves time for several attempts before the lease expires.
fn store_timeout(ttl: Duration) -> Duration {
    (ttl / 6).clamp(STORE_TIMEOUT_RANGE.0, STORE_TIMEOUT_RANGE.1)
}

#[cfg(test)]
mod tests {
    use super::super::store::{Request, Store};
    use super::*;
    use futures_util::future::join_all;
    use quorate::cluster::{Config, Identity, Start};
    use quorate::paxos::synod::Ballot;
    use quorate::{ClusterId, GroupId, NodeId};
    use quorate_server::{Replica, ReplicaConfig, Server, create_node, open_disk};
    use std::cell::Cell;
    use std::sync::Arc;
    use tempfile::TempDir;
    use tokio::net::TcpListener;
    use tokio::sync::watch;

    /// A cluster of one node, which runs until its sender is dropped.
    async fn start_store() -> ((watch::Sender<bool>, TempDir), Endpoint) {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let listener = bind().await;
        let peers = bind().await;
        let data = TempDir::new().expect("a directory");
        let [url, address] =
            [&listener, &peers].map(|socket| socket.local_addr().expect("an address").to_string());

        let nodes = [(NodeId::new(1), address.clone())].into();
        let cluster = ClusterId::new(peers.local_addr().expect("an address").port().into());
        create_node(data.path(), Identity::first(cluster, NodeId::new(1), &nodes, 1, quorate_kv::VERSION))
            .expect("it is empty");

        let config = ReplicaConfig::new(
            Config::new(address, Start::Wait),
            peers,
            open_disk(data.path()).expect("it is free"),
        );
        let replica = Replica::start(config).await.expect("a new node");
        let (stop, stopped) = watch::channel(false);
        replica.frontend().confirm_read(GroupId::default()).await.expect("it elects itself");
        Server::new(Arc::new(replica)).spawn(listener, stopped).expect("a socket");
        ((stop, data), Endpoint::parse(&format!("redis://{url}")).expect("a URL"))
    }

    async fn open(stores: &[Endpoint], ttl_millis: u64, seed: u64) -> RegisterLock {
        let lock = RegisterLock::open(stores, "printer", Duration::from_secs(60), seed).await;
        // A short lease would also shorten the time in which the stores have to answer.
        RegisterLock { ttl: Duration::from_millis(ttl_millis), ..lock.expect("the stores run") }
    }

    fn far() -> Duration {
        clock::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn ballot_is_promised_to_one_of_many_clients() {
        let (_stop, url) = start_store().await;
        let new_store = || Store::new(url.clone(), "printer", Duration::from_secs(60));
        for round in 1..10 {
            let ballot = (0..round).fold(Ballot::ZERO, |ballot, _| ballot.next(7));
            let mut stores: Vec<_> = (0..8).map(|_| new_store()).collect();
            let answers = join_all(stores.iter_mut().map(|store| store.ask(Request::Prepare(ballot)))).await;
            let promises =
                answers.into_iter().filter(|answer| answer.as_ref().expect("it runs").result.is_ok());
            assert_eq!(promises.count(), 1);
        }
    }

    #[tokio::test]
    async fn competing_clients_hold_the_lock_one_after_the_other() {
        let stores = join_all((0..3).map(|_| start_store())).await;
        let urls: Vec<_> = stores.iter().map(|(_, url)| url.clone()).collect();
        let last_token = Cell::new(0);
        let is_held = Cell::new(false);

        join_all((0..4).map(async |seed| {
            for round in 0..4 {
                let mut lock = open(&urls, 60_000, 10 * seed + round).await;
                let token = lock.acquire(far()).await.expect("it gets free");
                assert!(token > last_token.replace(token));
                assert!(!is_held.replace(true), "two clients hold the lock");
                tokio::task::yield_now().await;
                is_held.set(false);
                lock.release().await;
            }
        }))
        .await;
    }

    #[tokio::test]
    async fn grant_that_arrives_after_its_lease_is_refused() {
        let (_stop, url) = start_store().await;
        let acquired = open(&[url], 0, 1).await.acquire(clock::now()).await;
        assert!(matches!(acquired, Err(RunError::NotAcquired(_))), "{acquired:?}");
    }

    #[tokio::test]
    async fn silent_holder_loses_the_lock_after_its_lease() {
        let stores = join_all((0..3).map(|_| start_store())).await;
        let urls: Vec<_> = stores.iter().map(|(_, url)| url.clone()).collect();
        let start = clock::now();
        let mut first = open(&urls, 400, 1).await;
        let mut second = open(&urls, 60_000, 2).await;

        let token = first.acquire(far()).await.expect("it is free");
        let next = second.acquire(far()).await.expect("the lease expires");
        assert!(next > token && clock::now() - start >= Duration::from_millis(400));

        // A paused holder does not know that its lease has expired.
        first.ttl = Duration::from_secs(90);
        first.expires_at = far();
        assert_eq!(first.keep(Duration::ZERO, |_| ()).await, "its lease has expired");
        first.release().await;
        assert!(matches!(open(&urls, 400, 3).await.acquire(start).await, Err(RunError::NotAcquired(_))));
    }
}
