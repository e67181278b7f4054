//! A lock in a Paxos register on independent Redis servers (*stores*). The rules are in
//! [`quorate::paxos::lock`].

use super::register::Register;
use super::{LockClient, RunError};
use crate::cli::endpoint::Endpoint;
use quorate::paxos::Change;
use quorate::paxos::lock::{Grant, Holder, Lock, LockChange, Observer};
use quorate::{Instant, Rng};
use quorate_server_client::clock;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Shortest pause between two attempts to acquire the lock. The pause is random, and up to three times as
/// long.
const POLL_MILLIS: u64 = 50;
/// Shortest and longest time limit for a store.
const STORE_TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// A client that waits for the lock or holds it.
#[derive(Debug)]
pub(super) struct RegisterLock {
    register: Register,
    observer: Observer,
    holder: Holder,
    rng: Rng,
    /// Time limit for a change of the register. It is twice the time limit for one store, so that the change
    /// can survive one wait for a store that hangs.
    time_to_agree: Duration,
}

impl RegisterLock {
    /// Connects to the stores.
    pub(super) async fn open(
        stores: &[Endpoint],
        lock: &str,
        ttl: Duration,
        seed: u64,
    ) -> Result<Self, String> {
        let mut rng = Rng::new(seed);
        let holder = Holder::new(rng.next(), u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX));
        let register_rng = Rng::new(rng.next());
        let register = Register::open(stores, lock, store_timeout(ttl), register_rng).await?;

        Ok(Self {
            register,
            observer: Observer::default(),
            holder,
            rng,
            time_to_agree: 2 * store_timeout(ttl),
        })
    }

    /// Acquires the lock if it is free or its lease has expired.
    async fn try_acquire(&mut self) -> Result<u64, String> {
        let mut lock = self.read().await?;
        if let Some(acquisition) = self.holder.acquire(now(), &lock, &mut self.observer) {
            lock = timeout(self.time_to_agree, self.change(acquisition))
                .await
                .map_err(|_| self.no_agreement())?;
            if let Some(grant) = self.holder.grant(now()) {
                return Ok(grant.token);
            }
            if self.holder.has_claim() {
                return Err("its lease expired before the stores had agreed".to_owned());
            }
        }

        let ttl = Duration::from_millis(lock.lease.map_or(0, |lease| lease.ttl_millis).into());
        let ttl = humantime::format_duration(ttl);
        Err(format!("another client holds it, or died less than {ttl} ago"))
    }

    /// Renews the lease once.
    ///
    /// # Errors
    /// No majority has answered, and only `margin` of the lease is left.
    async fn renew(&mut self, grant: Grant, margin: Duration) -> Result<(), String> {
        let Some(renewal) = self.holder.renew(now()) else { return Ok(()) };
        tokio::select! {
            _ = self.change(renewal) => Ok(()),
            () = clock::sleep_until(on_clock(grant.expires_at).saturating_sub(margin)) => {
                Err(format!("the stores did not renew its lease in time ({})", self.register.errors()))
            }
        }
    }

    /// Reads the state of the lock. If no majority of the stores agrees on the state, runs a round of Paxos
    /// that changes nothing, which completes any change that a client has left unfinished.
    async fn read(&mut self) -> Result<Lock, String> {
        if let Some(lock) = self.register.read().await {
            return Ok(lock);
        }
        let unchanged = timeout(self.time_to_agree, self.register.change(|_| None)).await;
        unchanged.map_err(|_| self.no_agreement())
    }

    /// Sends a change until a majority answers, and passes the answer to the holder.
    async fn change(&mut self, change: LockChange) -> Lock {
        let lock = self.register.change(|lock| change.apply(lock)).await;
        self.holder.on_answer(now(), &lock);
        lock
    }

    fn no_agreement(&self) -> String {
        format!("the stores did not agree in time ({})", self.register.errors())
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
        self.holder.grant(now()).map_or(Duration::ZERO, |grant| on_clock(grant.expires_at))
    }

    async fn renew_until_lost(&mut self, margin: Duration, report_expiry: impl Fn(Duration)) -> String {
        while let Some(grant) = self.holder.grant(now()) {
            report_expiry(on_clock(grant.expires_at));
            clock::sleep_until(on_clock(grant.renew_at)).await;
            if let Err(reason) = self.renew(grant, margin).await {
                return reason;
            }
        }

        report_expiry(Duration::ZERO);
        "its lease has expired".to_owned()
    }

    async fn release(mut self) {
        let Some(release) = self.holder.release(now()) else { return };

        // The register retries the release until this timeout. It is the time limit of one change and not a
        // whole lease, because the user is waiting for the program to exit.
        let released = timeout(self.time_to_agree, self.change(release)).await;
        if released.is_err() {
            tracing::warn!("cannot release the lock; others get it when its lease expires");
        }
    }
}

/// The current time, in the form that [`quorate::paxos::lock`] uses.
fn now() -> Instant {
    Instant::from_micros(u64::try_from(clock::now().as_micros()).unwrap_or(u64::MAX))
}

const fn on_clock(time: Instant) -> Duration {
    Duration::from_micros(time.as_micros())
}

/// Time limit for a request to one store. A sixth of the lease leaves time for several attempts before the
/// lease expires.
fn store_timeout(ttl: Duration) -> Duration {
    (ttl / 6).clamp(STORE_TIMEOUT_RANGE.0, STORE_TIMEOUT_RANGE.1)
}

#[cfg(test)]
mod tests {
    use super::super::store::{Request, Store};
    use super::*;
    use futures_util::future::join_all;
    use quorate::cluster::{Config, Identity};
    use quorate::paxos::lock::Lease;
    use quorate::paxos::synod::Ballot;
    use quorate::{ClusterId, NodeId};
    use quorate_server::{NodeConfig, Server, ServerNode, create_node, open_disk};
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
        create_node(data.path(), Identity::first(cluster, NodeId::new(1), &nodes, quorate_kv::VERSION))
            .expect("it is empty");

        let config =
            NodeConfig::new(Config::new(address), peers, open_disk(data.path()).expect("it is free"));
        let server_node = ServerNode::start(config).await.expect("a new node");
        let (stop, stopped) = watch::channel(false);
        server_node.frontend().confirm_read().await.expect("it elects itself");
        Server::new(Arc::new(server_node)).spawn(listener, stopped).expect("a socket");
        ((stop, data), Endpoint::parse(&format!("redis://{url}")).expect("a URL"))
    }

    async fn open(stores: &[Endpoint], ttl_millis: u32, seed: u64) -> RegisterLock {
        let lock = RegisterLock::open(stores, "printer", Duration::from_secs(60), seed).await;
        // A short lease would also shorten the time in which the stores have to answer.
        RegisterLock { holder: Holder::new(seed, ttl_millis), ..lock.expect("the stores run") }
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

        assert_eq!(first.renew_until_lost(Duration::ZERO, |_| ()).await, "its lease has expired");
        first.release().await;
        assert!(matches!(open(&urls, 400, 3).await.acquire(start).await, Err(RunError::NotAcquired(_))));
    }

    #[tokio::test]
    async fn holder_with_a_slow_clock_learns_of_a_takeover() {
        let (_stop, url) = start_store().await;
        let urls = [url];
        let mut first = open(&urls, 60_000, 1).await;
        first.acquire(far()).await.expect("it is free");
        let grant = first.holder.grant(now()).expect("the lease is long");

        let lease = Lease { holder: 2, nonce: 1, ttl_millis: 60_000 };
        let take_over = |lock: &Lock| LockChange::Acquire { lease, expired: lock.lease }.apply(lock);
        open(&urls, 60_000, 2).await.register.change(take_over).await;

        assert_eq!(first.renew(grant, Duration::ZERO).await, Ok(()));
        assert_eq!(first.lease_end(), Duration::ZERO);
        assert_eq!(first.renew_until_lost(Duration::ZERO, |_| ()).await, "its lease has expired");
    }
}
