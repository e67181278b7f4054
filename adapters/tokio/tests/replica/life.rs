//! A cluster bootstraps, serves, heals, and changes its members.

use std::time::Duration;

use quorate::{EntryMeta, State, Timestamp};
use quorate_tokio::{Change, ErrorKind, Replica, tls::Authority};

use crate::nodes::{Hosts, List, kill, leader, numbers, ready, status_where, within};

#[tokio::test]
async fn any_node_accepts_commands_and_reads_and_shows_all_changes() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<List>().await;
    let (mut changes, mut expected) = (nodes[2].changes(), Vec::new());
    for (number, node) in (0..).zip(&nodes) {
        let index = node.command(number).await.expect("a majority runs");
        expected.push(number);
        assert_eq!(numbers(&nodes[(number as usize + 1) % 3]).await, expected);
        let change = within(changes.next()).await;
        assert!(matches!(change, Some(Change::Applied { command, reply, .. })
                if (command, reply) == (number, index)));
    }
    assert_eq!(nodes[0].status().members.len(), 3);
    nodes[0].health().await.expect("it serves");
    nodes[2].shutdown().await.expect("it ran");
    assert_eq!(changes.next().await, None);
    let error = nodes[2].command(9).await.expect_err("it has stopped");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Stopped, false));
}

#[tokio::test]
async fn more_commands_than_fit_in_flight_wait_and_keep_their_order() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    let mut changes = node.changes();
    let commands =
        futures_util::stream::FuturesOrdered::from_iter((0..10_000).map(|number| node.command(number)));
    let indexes: Vec<_> = futures_util::TryStreamExt::try_collect(commands).await.expect("it runs");
    assert!(indexes.is_sorted() && numbers(&node).await.into_iter().eq(0..10_000));
    assert_eq!(changes.next().await, Some(Change::Skipped));
}

#[tokio::test]
async fn commands_outlast_a_crash_of_all_nodes() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<List>(|node| node.snapshot_entries(20)).await;
    for number in 0..75 {
        nodes[0].command(number).await.expect("a majority runs");
    }
    for node in nodes {
        kill(node).await;
    }
    assert!(numbers(&hosts.three::<List>().await[1]).await.into_iter().eq(0..75));
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn node_heals_after_losing_its_disk_and_a_new_host_replaces_another() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three::<List>().await;
    nodes[0].command(1).await.expect("a majority runs");
    kill(nodes.remove(2)).await;
    std::fs::remove_dir_all(hosts.directory(2)).expect("it is closed");
    let healed = ready(hosts.builder::<List>(2)).await;
    assert_eq!((healed.status().id.map(|id| id.get()), numbers(&healed).await), (Some(4), vec![1]));

    let new = ready(hosts.builder::<List>(3)).await;
    new.remove(&hosts.addresses[0]).await.expect("it is a member");
    assert!(
        within(nodes[0].stopped()).await.expect_err("it was removed").to_string().contains("was removed")
    );
    status_where(&new, |status| status.members.len() == 3).await;
    kill(nodes.remove(1)).await;
    new.command(2).await.expect("two of three run");
    assert_eq!(numbers(&healed).await, [1, 2]);
    let unknown = new.remove("nowhere:1").await.expect_err("it is no member");
    assert!(unknown.to_string().contains(&hosts.addresses[3]), "{unknown}");
}

#[tokio::test]
async fn changes_of_a_removed_node_end_without_a_gap() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<List>().await;
    let mut changes = nodes[2].changes();
    nodes[0].remove(&hosts.addresses[2]).await.expect("it is a member");
    assert_eq!(within(changes.next()).await, None);
}

#[tokio::test]
async fn leader_hands_over_when_it_shuts_down() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<List>().await;
    let first = leader(&hosts, &nodes[0]).await;
    nodes[first].command(1).await.expect("a majority runs");
    let mut statuses = nodes[first].statuses();
    nodes[first].shutdown().await.expect("it ran");
    let mut last = None;
    while let Some(status) = statuses.next().await {
        last = Some(status);
    }
    assert!(!last.expect("there is a first one").is_leader);
    nodes[(first + 1) % 3].command(2).await.expect("a majority runs");
}

#[tokio::test(start_paused = true)]
async fn error_says_whether_a_command_may_take_effect() {
    let hosts = Hosts::new();
    let short = |at| hosts.builder::<List>(at).timeout(Duration::from_millis(300));
    let waiting = short(0).start().await.expect("it starts");
    let error = waiting.command(1).await.expect_err("it is alone");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Unavailable, false));
    kill(waiting).await;

    // The leader does not notice for a while that it is cut off.
    let nodes = hosts
        .three_with::<List>(|node| {
            node.timeout(Duration::from_millis(300)).election_timeout(Duration::from_secs(3))
        })
        .await;
    let leader = &nodes[leader(&hosts, &nodes[0]).await];
    status_where(leader, |status| status.is_leader).await;
    leader.status().members.iter().for_each(|member| leader.node().set_cut(member.id, true));
    let error = leader.command(2).await.expect_err("it is cut off");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Unavailable, true), "{error}");
    assert!(!leader.read(|_| ()).await.expect_err("it is cut off").may_have_taken_effect());
    assert_eq!(leader.read_stale(|list| list.0.len()).await, Ok(0));
}

/// The end of a lease.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Lease(Option<Timestamp>);

impl State for Lease {
    type Command = Duration;
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, time: &Duration) {
        self.0 = Some(entry.time.after(*time));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.0.take_if(|end| *end <= entry.time);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn timers_follow_a_paused_clock() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<Lease>().await;
    let minutes = |count: u64| Duration::from_secs(60 * count);
    nodes[0].command(minutes(2)).await.expect("a majority runs");
    tokio::time::sleep(minutes(1)).await;
    assert_eq!(nodes[1].read(|lease| lease.0.is_some()).await, Ok(true));
    tokio::time::sleep(minutes(2)).await;
    assert_eq!(nodes[1].read(|lease| lease.0.is_some()).await, Ok(false));
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn only_nodes_with_a_certificate_of_the_cluster_take_part() {
    let hosts = Hosts::new();
    let issue = |name| {
        let authority = Authority::open(hosts.root.path().join(name), "list").expect("a new directory");
        authority.issue_node("127.0.0.1").expect("a host")
    };
    let (ours, theirs) = (issue("ours"), issue("theirs"));
    let nodes = hosts.three_with::<List>(|node| node.tls(&ours)).await;
    nodes[0].command(1).await.expect("a majority runs");
    let stranger = hosts
        .builder::<List>(3)
        .tls(theirs)
        .timeout(Duration::from_millis(200))
        .start()
        .await
        .expect("it starts");
    within(async {
        while !stranger.command(2).await.expect_err("it is refused").to_string().contains("not in ca.crt") {}
    })
    .await;
    assert_eq!(
        (numbers(&ready(hosts.builder(4).tls(&ours)).await).await, nodes[0].status().members.len()),
        (vec![1], 4)
    );

    let misplaced = Replica::<List>::at("127.0.0.2:1", hosts.directory(9)).alone().tls(&ours).start().await;
    assert!(misplaced.expect_err("it has another host").to_string().contains("not valid for 127.0.0.2:1"));
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn restarts_of_another_node_leave_no_command_of_an_idle_one_in_doubt() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three::<List>().await;
    nodes[0].command(0).await.expect("a majority runs");
    for number in 1..=70 {
        nodes.remove(2).shutdown().await.expect("it ran");
        nodes.push(hosts.builder(2).start().await.expect("it starts"));
        nodes[2].command(number).await.expect("a majority runs");
    }
    assert_eq!(numbers(&nodes[0]).await.len(), 71);
    nodes[0].command(71).await.expect("it has a new session");
}
