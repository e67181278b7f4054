//! The world as one scenario sees it. All times are simulated milliseconds.

use super::{Client, Context, Played, Reply, SCENARIO_SHIFT, Shared, Stop};
use quorate::NodeId;
use quorate_sim::{BrokenInvariant, SimRng};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt::Display;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

/// Requests and replies that the report of a violation shows.
const LOG_LINES: usize = 60;

/// One run of a scenario. Clones share it.
#[derive(Clone)]
pub(crate) struct Scenario {
    pub(super) shared: Rc<RefCell<Shared>>,
    pub(super) own: Rc<Own>,
}

pub(super) struct Own {
    name: &'static str,
    number: u64,
    /// Stands for `$` at the start of a name.
    pub(super) prefix: String,
    begun_at: u64,
    rng: RefCell<SimRng>,
    count: Cell<u64>,
    /// The earliest timer that is set.
    wakes_at: Cell<u64>,
    log: RefCell<VecDeque<(u64, String)>>,
}

impl Scenario {
    pub(super) fn new(shared: Rc<RefCell<Shared>>, name: &'static str, number: u64, mut rng: SimRng) -> Self {
        let prefix = format!("s{number}.{}:", rng.below(100));
        let (begun_at, (count, wakes_at, log)) = (shared.borrow().now, Default::default());
        let own = Own { name, number, prefix, begun_at, rng: rng.into(), count, wakes_at, log };
        Self { shared, own: own.into() }
    }

    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.own.rng.borrow_mut().below(bound)
    }

    pub(crate) fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn choose<T: Clone>(&self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }

    /// A number that occurs once in the run.
    pub(crate) fn unique(&self) -> u64 {
        self.own.count.set(self.own.count.get() + 1);
        self.own.number << SCENARIO_SHIFT | self.own.count.get()
    }

    /// The nodes that do not stay down.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.shared.borrow().nodes.clone()
    }

    pub(crate) fn are_all_nodes_up(&self) -> bool {
        self.nodes().len() == self.shared.borrow().node_count
    }

    /// No further client connects to this node, and it may stop.
    pub(crate) fn dismiss(&self, node: NodeId) {
        self.shared.borrow_mut().nodes.retain(|other| *other != node);
    }

    pub(crate) fn now(&self) -> u64 {
        self.shared.borrow().now
    }

    /// The time since 1970, unless the clock of a node has jumped.
    pub(crate) fn time_of_day(&self) -> Option<u64> {
        (!self.shared.borrow().has_clock_jumped).then(|| crate::node::EPOCH.as_millis() as u64 + self.now())
    }

    /// Returns true if there was no fault and no election since the scenario began.
    pub(crate) fn is_healthy(&self) -> bool {
        self.is_healthy_since(self.own.begun_at)
    }

    pub(crate) fn is_healthy_since(&self, time: u64) -> bool {
        self.shared.borrow().healthy_since().is_some_and(|since| since <= time)
    }

    /// Loses all messages between one node and the others, or none any more.
    pub(crate) fn cut_off(&self, node: Option<NodeId>) {
        let shared = &mut *self.shared.borrow_mut();
        (shared.cut_off, shared.stable_since) = (node, Some(shared.now));
    }

    /// Returns true if the cluster is healthy, and fast enough for the timeout of its requests.
    pub(crate) fn must_serve(&self) -> bool {
        self.is_healthy() && u128::from(self.slack()) < self.shared.borrow().setup.request_timeout.as_millis()
    }

    /// Ends the scenario unless the cluster [must serve](Self::must_serve).
    pub(crate) fn require_service(&self) -> Played {
        if self.must_serve() { Ok(()) } else { Err(Stop::Unknown) }
    }

    /// The time in which a healthy cluster completes a request of several commits.
    pub(crate) fn slack(&self) -> u64 {
        let Shared { health, setup, .. } = &*self.shared.borrow();
        150 + (12 * (health.round_trip.max + health.sync.max) + 4 * setup.max_job_micros) / 1_000
    }

    /// Gives a command to the simulator, such as one for a fault.
    pub(crate) fn act(&self, action: impl FnOnce(&mut Context) + 'static) {
        self.shared.borrow_mut().actions.push(Box::new(action));
    }

    pub(crate) async fn sleep(&self, millis: u64) {
        let end = self.now() + millis;
        poll_fn(|_| self.poll_time(end)).await;
    }

    /// Waits until the faults are over.
    pub(crate) async fn outlast_faults(&self) {
        while self.shared.borrow().stable_since.is_none() {
            self.sleep(300).await;
        }
    }

    pub(super) fn poll_time(&self, end: u64) -> Poll<()> {
        let (now, timer) = (self.now(), self.own.number << SCENARIO_SHIFT);
        if end <= now {
            return Poll::Ready(());
        }
        if !(now + 1..=end).contains(&self.own.wakes_at.get()) {
            self.own.wakes_at.set(end);
            self.act(move |context| context.set_timer(Duration::from_millis(end - now), timer));
        }
        Poll::Pending
    }

    /// Connects to any node, as the default user. The clients of a scenario have one IP address.
    pub(crate) fn connect(&self) -> Client {
        self.connect_to(self.choose(&self.nodes()))
    }

    pub(crate) fn connect_to(&self, node: NodeId) -> Client {
        Client::new(self.clone(), node)
    }

    /// Makes a user that needs no password, and returns a client that is logged in as that user.
    pub(crate) async fn user(&self, name: &str, rules: &str) -> Played<Client> {
        let client = self.connect();
        client.call(format!("ACL SETUSER {name} on nopass {rules}; AUTH {name} any"), "OK; OK").await?;
        Ok(client)
    }

    /// Like [`Client::call`], at one node after the other until the outcome is known. An earlier attempt may
    /// still take effect afterwards.
    pub(crate) async fn retry(&self, requests: impl AsRef<str>, expected: impl AsRef<str>) -> Played<Reply> {
        for _ in 0..8 {
            match self.connect().call(&requests, &expected).await {
                Err(Stop::Unknown) => self.sleep(300).await,
                known => return known,
            }
        }
        Err(Stop::Unknown)
    }

    pub(crate) fn ensure(&self, holds: bool, invariant: &'static str, detail: impl Display) -> Played {
        if holds {
            Ok(())
        } else {
            Err(Stop::Violation(BrokenInvariant::new(invariant, self.explain(detail))))
        }
    }

    /// Checks that a duration which began at `from` or later can have ended at `at`, on a fast clock.
    pub(crate) fn ensure_elapsed(&self, from: u64, millis: u64, at: u64) -> Played {
        let detail = format_args!("{millis} ms from {from} have ended at {at}");
        self.ensure(at + 2 + millis / 400 >= from + millis, "nothing ends early", detail)
    }

    pub(super) fn log(&self, line: String) {
        let log = &mut *self.own.log.borrow_mut();
        log.truncate(LOG_LINES - 1);
        log.push_front((self.now(), line));
    }

    pub(super) fn explain(&self, detail: impl Display) -> String {
        let Own { name, prefix, log, .. } = &*self.own;
        let lines: Vec<_> =
            log.borrow().iter().rev().map(|(at, line)| format!("{at:>8} ms {line}")).collect();
        format!("{name}, where $ is {prefix} {detail}\n{}", lines.join("\n"))
    }
}
