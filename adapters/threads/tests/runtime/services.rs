//! The services over real sockets and files. The simulator's machine `services` checks them under faults.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate::swim::{self, Status, Swim};
use quorate::{ClusterId, NodeId, space::Heap};
use quorate_threads::node::Node;
use quorate_threads::sagas::{Decision, Queue, Saga};
use quorate_threads::services::{Builder, NodeKind};
use quorate_threads::tls::Authority;
use quorate_threads::{
    ErrorKind, Fleet, Locks, MemoryDisk, Mutex, Quota, Registers, Replica, Sagas, SharedCounter,
};
use tempfile::TempDir;

type Outcome = Result<(), Box<dyn std::error::Error + Send + Sync>>;

const LIMIT: Duration = Duration::from_secs(300);

/// Ports and directories that outlast their nodes.
struct Hosts(Vec<TcpListener>, TempDir);

impl Hosts {
    fn new(count: usize) -> Self {
        let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port"));
        Self(listeners.collect(), TempDir::new().expect("a directory"))
    }

    fn address(&self, at: usize) -> String {
        self.0[at].local_addr().expect("it is bound").to_string()
    }

    fn directory(&self, at: usize) -> PathBuf {
        self.1.path().join(at.to_string())
    }

    fn node<D: NodeKind>(&self, at: usize, begin: fn(String, PathBuf) -> Builder<D>) -> Builder<D> {
        let all = (0..self.0.len()).map(|at| self.address(at));
        let listener = self.0[at].try_clone().expect("a descriptor");
        begin(self.address(at), self.directory(at)).cluster(all).listener(listener).timeout(LIMIT)
    }
}

/// Returns the time that it has taken.
#[track_caller]
fn until(mut condition: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < LIMIT, "the condition has not become true");
        std::thread::sleep(Duration::from_millis(50));
    }
    began.elapsed()
}

#[track_caller]
fn assert_fails<T>(result: Result<T, quorate_threads::Error>, advice: &str) {
    let error = result.err().expect("it fails").to_string();
    assert!(error.contains(advice), "{error}");
}

#[test]
fn register_without_its_directory_stops_and_the_others_serve() -> Outcome {
    let hosts = Hosts::new(3);
    let start = |at| hosts.node(at, Registers::<String>::at).start();
    let nodes = [start(0)?, start(1)?, start(2)?];
    nodes.iter().try_for_each(|node| node.update(1023, |_| Some("kept".into())).map(drop))?;
    let token = nodes[0].lock(1023, LIMIT)?.token();
    assert!(nodes[1].lock(1023, LIMIT)?.token() > token);
    assert_fails(nodes[0].update(1023, |_| Some("x".repeat(5000))), "more than 4096 bytes");
    assert_fails(nodes[0].get(1024), "below 1024");
    assert_eq!(nodes[0].update(1023, |_| None)?, None);

    nodes[2].shutdown()?;
    std::fs::remove_dir_all(hosts.directory(2))?;
    assert_fails(start(2)?.stopped(), "put its latest directory back");
    assert_fails(start(2), "put its latest directory back");
    assert_eq!(nodes[1].get(1023)?, "kept");
    Ok(())
}

#[test]
fn registers_refuse_a_type_that_would_misread_them() -> Outcome {
    let hosts = Hosts::new(1);
    let node = hosts.node(0, Registers::<u32>::at).start()?;
    node.update(0, |_| Some(100))?;
    node.shutdown()?;

    assert_fails(hosts.node(0, Registers::<i32>::at).start(), "`Value` has changed from u32 to i32");
    assert_eq!(hosts.node(0, Registers::<u64>::at).start()?.get(0)?, 100);
    Ok(())
}

#[test]
fn register_refuses_a_value_of_more_than_64_levels() -> Outcome {
    #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    enum Chain {
        #[default]
        End,
        Link(Box<Self>),
    }

    let hosts = Hosts::new(1);
    let node = hosts.node(0, Registers::<Chain>::at).start()?;
    let extend = |chain: &Chain| Some(Chain::Link(Box::new(chain.clone())));
    for _ in 1..64 {
        node.update(0, extend)?;
    }

    let deepest = node.get(0)?;
    assert_fails(node.update(0, extend), "more than 64 levels");
    assert_eq!(node.get(0)?, deepest);
    Ok(())
}

#[test]
fn lock_of_a_register_is_free_once_its_guard_is_dropped() -> Outcome {
    let hosts = Hosts::new(3);
    let start = |at| hosts.node(at, Registers::<u8>::at).start();
    let [holder, next, _third] = [start(0)?, start(1)?, start(2)?];
    next.update(0, |_| Some(1))?;

    drop(holder.lock(0, 10 * LIMIT)?);
    drop(holder);
    assert!(next.lock_within(0, LIMIT, LIMIT)?.is_some());
    Ok(())
}

#[test]
fn mutex_passes_on_after_a_wait_that_was_given_up() -> Outcome {
    let hosts = Hosts::new(2);
    let [one, other] = [hosts.node(0, Mutex::at).start()?, hosts.node(1, Mutex::at).start()?];
    let guard = one.lock()?;
    assert!(other.lock_within(Duration::from_millis(100))?.is_none());
    drop(guard);
    assert!(one.lock_within(LIMIT)?.is_some());
    one.shutdown()?;
    assert_eq!(one.lock().expect_err("it has stopped").kind(), ErrorKind::Stopped);
    Ok(())
}

#[test]
fn directory_of_another_engine_name_or_node_is_refused_and_kept() -> Outcome {
    let hosts = Hosts::new(2);
    let counter = hosts.node(0, SharedCounter::at).start()?;
    counter.add(-7)?;
    counter.shutdown()?;
    assert_fails(
        hosts.node(0, Quota::at).start(),
        "has the data of the application 'SharedCounter: default'",
    );
    assert_fails(hosts.node(0, SharedCounter::at).name("other").start(), "choose another directory");
    let moved = || SharedCounter::at("a:1", hosts.directory(0)).insecure();
    assert_fails(moved().cluster(["a:1"]).start(), "another address");
    assert_fails(moved().start(), "`cluster` lacks a:1");
    assert_eq!(hosts.node(0, SharedCounter::at).start()?.value()?, -7);
    Ok(())
}

#[test]
fn replica_refuses_the_directory_of_sagas_with_the_same_name() -> Outcome {
    let hosts = Hosts::new(1);
    let sagas = Sagas::at("127.0.0.1:0", hosts.directory(0)).name("shop").alone().start()?;
    sagas.shutdown()?;

    let replica = Replica::<Locks>::at("127.0.0.1:0", hosts.directory(0)).name("shop").alone().start();
    assert_fails(replica, "has the data of the application 'Sagas: shop'");
    Ok(())
}

#[test]
fn recovered_saga_waits_for_an_operator() -> Outcome {
    let hosts = Hosts::new(2);
    let old = Sagas::at("127.0.0.1:0", hosts.directory(0)).alone().start()?;
    old.start("letter", Saga::default().step(Queue::<()>::new("mail"), ()))?;
    old.shutdown()?;

    let new = Sagas::at("127.0.0.1:0", hosts.directory(1)).alone().recover([hosts.directory(0)])?.start()?;
    assert_eq!(new.in_doubt()?, ["letter"]);
    assert!(new.resolve("letter", Decision::Commit)?);
    assert!(new.in_doubt()?.is_empty());
    Ok(())
}

#[test]
fn part_of_a_lost_directory_waits_until_it_is_reclaimed() -> Outcome {
    let hosts = Hosts::new(2);
    let start = |at| hosts.node(at, Quota::at).start();
    let [giver, lost] = [start(0)?, start(1)?];
    giver.add(10)?;
    assert!(giver.transfer(&hosts.address(1), 6)?);
    until(|| lost.spend(2) == Ok(true));
    until(|| giver.remaining() == Ok(8));
    lost.shutdown()?;
    std::fs::remove_dir_all(hosts.directory(1))?;
    let heir = start(1)?;
    until(|| heir.remaining() == Ok(8));
    assert!(!heir.spend(1)?);
    until(|| heir.reclaim() == Ok(true));
    assert_eq!(heir.available()?, 4);
    Ok(())
}

#[test]
fn plain_members_learn_the_addresses_of_their_ids() -> Outcome {
    type Machine = Swim<Heap<1, 1, 1, 16>, 8>;
    let (hosts, first) = (Hosts::new(3), NodeId::new(0));
    let start = |at: usize| {
        let id = NodeId::new(at as u64);
        let node = Node::<Machine>::builder(ClusterId::new(1), id, swim::Config::new(id, &[first]));
        let listener = hosts.0[at].try_clone().expect("a descriptor");
        node.peers([(first, hosts.address(0))]).listener(listener).start(MemoryDisk::default().open())
    };
    let nodes = [start(0)?, start(1)?, start(2)?];
    until(|| nodes[1].handle().handle().is_connected(NodeId::new(2)));
    Ok(())
}

fn all_know_each_other(members: &[Fleet]) -> bool {
    members
        .iter()
        .map(Fleet::members)
        .all(|list| list.len() == members.len() && list.iter().all(|it| it.status == Status::Alive))
}

#[test]
fn fleet_with_tls_admits_members_and_no_strangers() -> Outcome {
    let hosts = Hosts::new(5);
    let issue = |name| Authority::open(hosts.1.path().join(name), "fleet")?.issue_node("127.0.0.1");
    let (own, foreign) = (issue("own")?, issue("foreign")?);
    let member = |at, tls: &Path| hosts.node(at, Fleet::at).cluster([hosts.address(0)]).tls(tls);
    let members = [member(0, &own).start()?, member(1, &own).start()?, member(2, &own).start()?];
    let strangers = [(member(3, &own).name("other"), "belongs to"), (member(4, &foreign), "certificate")];
    for (stranger, cause) in strangers {
        let stranger = stranger.timeout(Duration::from_millis(100)).start()?;
        until(|| stranger.joined().expect_err("it is refused").to_string().contains(cause));
    }
    until(|| all_know_each_other(&members));
    members[0].shutdown()?;
    until(|| all_know_each_other(&members[1..]));
    Ok(())
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs a release build, an idle core and the descriptors of 200 processes: .ci/release runs it"]
fn two_hundred_members_grow_from_one_contact() -> Outcome {
    const MEMBERS: usize = 200;
    let (hosts, began, mut peak) = (Hosts::new(MEMBERS), Instant::now(), 0);
    let start = |at| hosts.node(at, Fleet::at).cluster([hosts.address(0)]).start();
    let mut members = (0..MEMBERS).map(start).collect::<Result<Vec<_>, _>>()?;
    println!("all have started after {:.1?}", began.elapsed());
    let mut agree = |members: &[Fleet]| {
        until(|| {
            peak = peak.max(std::fs::read_dir("/proc/self/fd").expect("a descriptor is free").count());
            all_know_each_other(members)
        })
    };
    println!("all know each other after another {:.1?}", agree(&members));
    members.swap_remove(0).shutdown()?;
    println!("the contact has left for all after {:.1?}", agree(&members));
    drop(members.pop());
    println!("a crashed member is dead for all after {:.1?}", agree(&members));
    println!("at most {peak} descriptors, or {} for a member", peak / MEMBERS);
    assert!(peak < 80 * MEMBERS);
    Ok(())
}

#[test]
#[cfg(unix)]
fn services_refuse_requests_until_their_directory_is_back() -> Outcome {
    fn check(hosts: &Hosts, request: impl Fn() -> Result<(), quorate_threads::Error> + Sync) -> Outcome {
        request()?;
        std::fs::rename(hosts.directory(0), hosts.directory(1))?;
        // A request before the next check of the directory would wait for its return.
        std::thread::scope(|scope| {
            let attempts = std::iter::repeat_with(|| {
                let attempt = scope.spawn(&request);
                std::thread::sleep(Duration::from_millis(200));
                attempt
            });
            let refusal = attempts
                .take(1000)
                .filter(|attempt| attempt.is_finished())
                .find_map(|attempt| attempt.join().ok()?.err());
            std::fs::rename(hosts.directory(1), hosts.directory(0)).expect("the path is free");
            assert_fails(refusal.map_or(Ok(()), Err), "was deleted, moved or replaced");
        });
        until(|| request().is_ok());
        Ok(())
    }

    let hosts = Hosts::new(1);
    let registers = hosts.node(0, Registers::<u8>::at).start()?;
    check(&hosts, || registers.update(1, |_| Some(7)).map(drop))?;

    let hosts = Hosts::new(1);
    let counter = hosts.node(0, SharedCounter::at).start()?;
    check(&hosts, || counter.add(1))?;

    let hosts = Hosts::new(1);
    let mutex = hosts.node(0, Mutex::at).start()?;
    check(&hosts, || mutex.lock().map(drop))
}
