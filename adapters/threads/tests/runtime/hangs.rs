//! An application that hangs after it has been quick, on each kind of runtime. The jobs of all nodes in a
//! process share the workers of tokio, so this test has a process of its own.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use quorate::cluster::NodeState;
use quorate::cluster::Problem;
use quorate::machine::group::Stall;
use quorate::{EntryMeta, State};
use quorate_threads::{Error, Status};
use tempfile::TempDir;
use tokio::runtime::Builder;

const TIMEOUT: Duration = Duration::from_secs(2);
/// Ends the test if the nodes stand still, and with them the timers of their runtime.
const TEST_TIMEOUT: Duration = Duration::from_secs(180);

static HANGS: AtomicBool = AtomicBool::new(false);

fn hang() {
    while HANGS.load(Ordering::SeqCst) {
        thread::sleep(Duration::from_millis(10));
    }
}

/// Counts the commands that hang.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Hangs(u32);

impl State for Hangs {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, (): &()) {
        self.0 += 1;
        hang();
    }
}

fn is_in_place() -> bool {
    thread::current().name() != Some("quorate-apply")
}

fn is_stalled(status: &Status) -> bool {
    let is_stall = |problem: &Problem| matches!(problem, Problem::Stalled { stall: Stall::Application, .. });
    status.problems.iter().any(is_stall)
}

/// A replica on either runtime.
trait Node {
    async fn start(listener: TcpListener, directory: &TempDir, cluster: &[String]) -> Self;
    async fn look<T: Send + 'static>(&self, read: fn(&Hangs) -> T) -> Result<T, Error>;
    async fn command_once(&self) -> Result<(), Error>;
    fn current_status(&self) -> Status;
}

macro_rules! node {
    ($runtime:ident $(, $wait:tt)?) => {
        impl Node for $runtime::Replica<Hangs> {
            async fn start(listener: TcpListener, directory: &TempDir, cluster: &[String]) -> Self {
                let address = address_of(&listener);
                let mut builder = Self::at(&address, directory.path()).listener(listener).cluster(cluster);
                if address == cluster[0] {
                    builder = builder.init().expect("it is empty");
                }
                builder.timeout(TIMEOUT).start()$(.$wait)?.expect("it starts")
            }

            async fn look<T: Send + 'static>(&self, read: fn(&Hangs) -> T) -> Result<T, Error> {
                self.read_stale(read)$(.$wait)?
            }

            async fn command_once(&self) -> Result<(), Error> {
                self.command_with_key("once", ())$(.$wait)?
            }

            fn current_status(&self) -> Status {
                self.status()
            }
        }
    };
}

node!(quorate_threads);
node!(quorate_tokio, await);

fn address_of(listener: &TcpListener) -> String {
    listener.local_addr().expect("it is bound").to_string()
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs quick jobs, until one of them runs in place if the runtime allows that.
async fn warm_up(node: &impl Node, runs_in_place: bool) {
    for _ in 0..50 {
        let was_in_place = node.look(|_| is_in_place()).await == Ok(true);
        assert!(runs_in_place || !was_in_place);
    }
    while node.look(|_| is_in_place()).await != Ok(runs_in_place) {}
}

async fn leader_hands_over(nodes: &[impl Node], runs_in_place: bool) {
    let leader = nodes.iter().find(|node| node.current_status().is_leader).unwrap_or(&nodes[0]);
    warm_up(leader, runs_in_place).await;

    HANGS.store(true, Ordering::SeqCst);
    leader.look(|_| hang()).await.expect_err("it hangs");
    until(|| is_stalled(&leader.current_status()) && !leader.current_status().is_leader).await;

    HANGS.store(false, Ordering::SeqCst);
    until(|| !is_stalled(&leader.current_status())).await;
}

async fn all_nodes_report_their_hang(nodes: &[impl Node], runs_in_place: bool) {
    for node in nodes {
        warm_up(node, runs_in_place).await;
    }

    HANGS.store(true, Ordering::SeqCst);
    while !is_stalled(&nodes[0].current_status()) {
        nodes[0].command_once().await.expect_err("it hangs");
    }
    until(|| nodes.iter().all(|node| is_stalled(&node.current_status()))).await;

    HANGS.store(false, Ordering::SeqCst);
    for node in nodes {
        while node.look(|hangs| hangs.0).await != Ok(1) {}
    }
}

fn try_hangs<N: Node>(runtime: &mut Builder, runs_in_place: bool) {
    let directories = [(); 3].map(|()| TempDir::new().expect("a directory"));
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let cluster = listeners.each_ref().map(address_of);

    runtime.enable_all().build().expect("a runtime").block_on(async {
        let mut nodes = Vec::new();
        for (listener, directory) in listeners.into_iter().zip(&directories) {
            nodes.push(N::start(listener, directory, &cluster).await);
        }
        let sees_all = |node: &N| {
            node.current_status().members.iter().map(|member| member.state).eq([NodeState::Active; 3])
        };
        until(|| nodes.iter().all(sees_all)).await;

        leader_hands_over(&nodes, runs_in_place).await;
        all_nodes_report_their_hang(&nodes, runs_in_place).await;
    });
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn hung_application_is_noticed_on_each_runtime() {
    crate::in_own_process(try_each_runtime);
}

fn try_each_runtime() {
    type OnTokio = quorate_tokio::Replica<Hangs>;
    type OnThreads = quorate_threads::Replica<Hangs>;
    let runtimes: [(&str, fn()); 4] = [
        ("two workers", || try_hangs::<OnTokio>(Builder::new_multi_thread().worker_threads(2), true)),
        ("one worker", || try_hangs::<OnTokio>(Builder::new_multi_thread().worker_threads(1), false)),
        ("paused clock", || try_hangs::<OnTokio>(Builder::new_current_thread().start_paused(true), false)),
        ("threads", || try_hangs::<OnThreads>(&mut Builder::new_current_thread(), true)),
    ];

    for (name, scenario) in runtimes {
        let (finish, finished) = channel();
        thread::spawn(move || {
            scenario();
            finish.send(())
        });
        assert_eq!(finished.recv_timeout(TEST_TIMEOUT), Ok(()), "{name}");
    }
}
