//! Claims about sagas and their workers.

use std::future::{pending, ready as at_once};
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate::cluster::Level;
use quorate::saga::Command;
use quorate_tokio::replica::Builder;
use quorate_tokio::sagas::{Decision, Failure, Queue, Saga, SagaStatus};
use quorate_tokio::{Change, ErrorKind, Sagas, Tokio, sagas};
use tokio::sync::{mpsc, watch};

use crate::hostile::Tree;
use crate::nodes::{Hosts, TIMEOUT, init_first, within};

const SEATS: Queue<u8, String> = Queue::new("seats").lease(TIMEOUT.saturating_mul(10));
const CARS: Queue<()> = Queue::new("cars").lease(Duration::from_secs(2));

fn listed(hosts: &Hosts, at: usize) -> Builder<sagas::Sagas<Tokio>> {
    hosts.sagas(at).cluster(&hosts.addresses[..3])
}

async fn ready(builder: Builder<sagas::Sagas<Tokio>>) -> Sagas {
    let node = builder.start().await.expect("it starts");
    within(node.ready()).await.expect("it runs");
    node
}

async fn three(hosts: &Hosts) -> Vec<Sagas> {
    futures_util::future::join_all((0..3).map(|at| ready(init_first(at, listed(hosts, at))))).await
}

/// Stops a node as in a crash, and waits until its files are closed.
async fn kill(node: Sagas) {
    let stopped = node.stopped();
    drop(node);
    within(stopped).await.expect_err("it was not shut down");
}

/// Waits until a node knows a leader, or knows none. Returns the address of the leader.
async fn wait_for_leader(node: &Sagas, has_leader: bool) -> Option<String> {
    let mut statuses = node.statuses();
    loop {
        let leader = within(statuses.next()).await.expect("it runs").leader;
        if leader.is_some() == has_leader {
            return leader;
        }
    }
}

/// Runs a worker that books seats. Returns the bookings that it cancels.
fn book_seats(node: &Sagas) -> mpsc::UnboundedReceiver<Option<String>> {
    let (cancel, cancelled) = mpsc::unbounded_channel();
    let compensation = move |_, booking| at_once(cancel.send(booking).map_err(Failure::from));
    tokio::spawn(node.work(SEATS, async |task| Ok(format!("{} {}", task.saga, task.payload)), compensation));
    cancelled
}

/// Runs a worker whose actions never end. Each action sends its token.
fn hang_on_cars(node: &Sagas) -> mpsc::UnboundedReceiver<u64> {
    let (begin, begun) = mpsc::unbounded_channel();
    tokio::spawn(node.work(
        CARS,
        move |task| {
            let _ = begin.send(task.token);
            pending()
        },
        async |_, _| Ok(()),
    ));
    begun
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn step_of_a_dead_leader_passes_on_and_the_saga_is_undone() {
    let hosts = Hosts::new();
    let mut nodes = three(&hosts).await;
    let leader = wait_for_leader(&nodes[0], true).await;
    let leader = hosts.addresses.iter().position(|address| Some(address) == leader.as_ref());
    let dying = nodes.remove(leader.expect("it is listed"));
    let (mut cancelled, mut begun) = (book_seats(&nodes[0]), hang_on_cars(&dying));
    let trip = Saga::default().step(SEATS, 1).step(SEATS, 2).step(CARS, ());
    dying.start("trip", trip.clone()).await.expect("it starts");
    within(begun.recv()).await;
    kill(dying).await;

    nodes[1].start("trip", trip).await.expect("repeating is safe");
    let cars = tokio::spawn(nodes[1].work(
        CARS,
        async |_| Err(Failure::Final("no car".into())),
        async |_, _| Ok(()),
    ));
    let trip = within(nodes[1].ended("trip")).await.expect("it exists");
    assert_eq!((trip.status, &trip.steps[2].error), (SagaStatus::Undone, &Some("no car".into())));
    for booking in ["trip 2", "trip 1"] {
        assert_eq!(cancelled.try_recv(), Ok(Some(booking.into())));
    }
    nodes[1].shutdown().await.expect("it runs");
    assert_eq!(within(cars).await.expect("no panic"), Ok(()));
}

#[tokio::test]
async fn answer_outlasts_the_loss_of_the_majority() {
    let hosts = Hosts::new();
    let mut nodes = three(&hosts).await;
    kill(nodes.remove(2)).await;
    let hasty = ready(listed(&hosts, 2).timeout(Duration::from_millis(500))).await;
    let ((begin, mut begun), (open, gate)) = (mpsc::unbounded_channel(), watch::channel(false));
    let action = move |_| {
        let (_, mut gate) = (begin.send(()), gate.clone());
        async move { Ok(gate.wait_for(|is_open| *is_open).await.map(|_| "4A".into())?) }
    };
    tokio::spawn(hasty.work(SEATS.lease(TIMEOUT / 2), action, async |_, _| Ok(())));
    nodes[0].start("trip", Saga::default().step(SEATS, 1)).await.expect("it starts");
    within(begun.recv()).await;
    for node in nodes {
        kill(node).await;
    }
    // Without a leader, the answer reaches no log.
    wait_for_leader(&hasty, false).await;
    open.send_replace(true);
    let ended = tokio::spawn(hasty.ended("trip"));
    for _ in 0..3 {
        hasty.progress("trip").await.expect_err("no majority runs");
    }
    let _back = ready(listed(&hosts, 0)).await;
    let trip = within(ended).await.expect("no panic").expect("it exists");
    assert_eq!((trip.status, trip.results(SEATS)), (SagaStatus::Done, Ok(vec!["4A".into()])));
    assert!(begun.is_empty(), "the action has run once");
}

#[tokio::test(start_paused = true)]
async fn deadline_frees_a_worker_whose_action_hangs() {
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    let _begun = hang_on_cars(&node);
    node.start("trip", Saga::default().step(CARS, ()).timeout(Duration::from_secs(1)))
        .await
        .expect("it starts");
    let trip = within(node.ended("trip")).await.expect("it exists");
    assert_eq!((trip.status, trip.has_timed_out), (SagaStatus::Undone, true));

    let mut changes = node.changes();
    let next = tokio::time::timeout(Duration::from_secs(1), async {
        changes.next().await;
        changes.next().await
    });
    assert!(next.await.is_err(), "an idle worker sends no commands, but one renewal may be on its way");
}

#[tokio::test]
async fn saga_can_be_aborted_until_its_pivot_starts() {
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    for name in ["early", "late"] {
        node.start(name, Saga::default().pivot(CARS, ()).pivot(SEATS, 1).keep(Duration::ZERO))
            .await
            .expect("it starts");
    }
    assert_eq!(node.abort("early").await, Ok(true));
    assert_eq!(node.ended("early").await.expect_err("it is not kept").kind(), ErrorKind::Refused);
    within(hang_on_cars(&node).recv()).await;
    assert_eq!(node.abort("late").await, Ok(false));
}

#[tokio::test]
async fn outcomes_have_results_and_a_limit_that_outlasts_a_restart() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let plan = |seat| Saga::default().step(SEATS, seat);
    let node = ready(hosts.sagas(0).alone()).await;
    let _cancelled = book_seats(&node);
    node.start("trip", plan(1)).await?;
    let outcome = within(node.ended("trip")).await?;
    assert_eq!((outcome.results(SEATS)?, outcome.steps[0].step.payload.len()), (vec!["trip 1".into()], 0));
    assert_eq!(node.read(|table| table.step_count()).await?, 0);

    node.limit_outcomes(100).await?;
    node.shutdown().await?;
    let node = ready(hosts.sagas(0).alone()).await;
    node.start("trip", plan(1)).await?;
    assert_eq!(node.start("trip", plan(2)).await.expect_err("it exists").kind(), ErrorKind::Refused);
    let full = node.start("next", plan(1)).await.expect_err("the outcomes are at their limit");
    assert_eq!(full.kind(), ErrorKind::Overloaded);
    assert!(full.to_string().contains("100 bytes: raise it with `limit_outcomes`"), "{full}");

    node.limit_outcomes(1000).await?;
    node.start("next", plan(1)).await
}

#[tokio::test]
async fn ended_sagas_fill_the_table_until_level_1() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let plan = (0..16).fold(Saga::default(), |saga, _| saga.step(CARS, ()));
    let names = Vec::from_iter((0..1024).map(|number| number.to_string()));
    let old = ready(hosts.sagas(0).max_level(Level::FIRST).init()?).await;
    try_join_all(names.iter().map(|name| old.start(name, plan.clone()))).await?;
    try_join_all(names.iter().map(|name| old.abort(name))).await?;
    let full = old.start("refused", plan.clone()).await.expect_err("the table is full");
    assert!(full.to_string().contains("`finish_upgrade`"), "{full}");
    old.shutdown().await?;

    let node = ready(hosts.sagas(0)).await;
    node.limit_outcomes(u64::MAX).await.expect_err("the first release may still run");
    node.start("refused", plan.clone()).await.expect_err("the table is full");
    node.finish_upgrade().await?;
    node.start("accepted", plan).await?;
    node.shutdown().await?;

    let node = ready(hosts.sagas(0)).await;
    assert!(node.progress("refused").await?.is_none(), "a replay refuses it again");
    assert_eq!(node.outcome_totals().await?.map(|totals| totals.count), Some(1024));
    Ok(())
}

#[tokio::test]
async fn recovery_doubts_an_end_that_only_the_survivor_has() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let mut nodes = three(&hosts).await;
    nodes[0].start("trip", Saga::default().step(SEATS, 1)).await?;
    let leader = wait_for_leader(&nodes[0], true).await;
    let at =
        hosts.addresses.iter().position(|address| Some(address) == leader.as_ref()).expect("it is listed");
    let survivor = nodes.remove(at);
    survivor.progress("trip").await?;
    futures_util::future::join_all(nodes.into_iter().map(kill)).await;

    // The leader appends the abort, which ends the saga, before it steps down.
    tokio::spawn(survivor.abort("trip"));
    wait_for_leader(&survivor, false).await;
    kill(survivor).await;

    let node = ready(hosts.sagas(3).recover([hosts.directory(at)])?).await;
    assert!(node.resolve("trip", Decision::Commit).await?);
    let _cancelled = book_seats(&node);
    assert_eq!(within(node.ended("trip")).await?.results(SEATS)?, ["trip 1"]);
    Ok(())
}

#[tokio::test]
async fn idle_workers_of_a_node_claim_a_step_once() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    let _cancelled = [(); 20].map(|()| book_seats(&node));
    let mut changes = node.changes();
    node.start("trip", Saga::default().step(SEATS, 1)).await?;
    within(node.ended("trip")).await?;
    node.abort("last").await?;

    let mut claims = 0;
    loop {
        let Some(Change::Applied { command, .. }) = within(changes.next()).await else { panic!("a command") };
        match command {
            Command::Claim { .. } => claims += 1,
            Command::Abort { .. } => break,
            _ => {}
        }
    }
    assert_eq!(claims, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn many_callers_and_workers_wait_for_no_timer() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    let _cancelled = [(); 20].map(|()| book_seats(&node));
    let names = Vec::from_iter((0..200).map(|number| number.to_string()));
    let run = async |name| {
        node.start(name, Saga::default().step(SEATS, 1).step(SEATS, 2)).await?;
        node.ended(name).await
    };
    run("first").await?;

    let began_at = tokio::time::Instant::now();
    try_join_all(names.iter().map(|name| run(name))).await?;
    assert_eq!(began_at.elapsed(), Duration::ZERO);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn result_and_next_claim_share_a_commit() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    let names = Vec::from_iter((0..20).map(|number| number.to_string()));
    try_join_all(names.iter().map(|name| node.start(name, Saga::default().step(SEATS, 1)))).await?;

    let syncs = || node.node().counters().syncs;
    let before = syncs();
    let _cancelled = book_seats(&node);
    try_join_all(names.iter().map(|name| node.ended(name))).await?;
    assert!(syncs() - before < 25, "{} syncs for 20 steps", syncs() - before);
    Ok(())
}

#[tokio::test]
async fn waits_end_with_their_node() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    let worker = tokio::spawn(node.work(CARS, async |_| Ok(()), async |_, _| Ok(())));
    node.start("trip", Saga::default().step(SEATS, 1)).await?;
    let caller = tokio::spawn(node.ended("trip"));
    node.progress("trip").await?;

    node.shutdown().await?;
    assert_eq!(within(worker).await.expect("no panic"), Ok(()));
    for ended in [within(caller).await.expect("no panic"), within(node.ended("trip")).await] {
        assert_eq!(ended.expect_err("it has not ended").kind(), ErrorKind::Stopped);
    }
    Ok(())
}

#[tokio::test]
async fn payload_of_more_than_64_levels_is_refused() {
    const TREES: Queue<Tree> = Queue::new("trees");
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;

    let error = node.start("a", Saga::default().pivot(TREES, Tree::of(65))).await.expect_err("it is deep");
    assert!(error.to_string().contains("more than 64 levels"), "{error}");
    node.start("a", Saga::default().pivot(TREES, Tree::of(64))).await.expect("it starts");
}

#[tokio::test]
async fn each_new_cluster_doubts_only_the_undecided_sagas() -> Result<(), quorate_tokio::Error> {
    let hosts = Hosts::new();
    let file = hosts.root.path().join("backup");
    let plan = Saga::default().step(SEATS, 1);
    let first = ready(hosts.sagas(0).alone()).await;
    first.start("first", plan.clone()).await?;
    first.shutdown().await?;

    let second = ready(hosts.sagas(1).recover([hosts.directory(0)])?).await;
    second.start("second", plan).await?;
    assert_eq!(second.in_doubt().await?, ["first"]);
    assert!(second.resolve("first", Decision::Commit).await?);
    second.backup(&file, None).await?;
    second.shutdown().await?;

    let third = ready(hosts.sagas(2).restore(&file, None)?).await;
    assert!(!third.resolve("first", Decision::Abort).await?);
    let mut cancelled = book_seats(&third);
    assert_eq!(within(third.ended("first")).await?.status, SagaStatus::Done);
    assert_eq!(third.in_doubt().await?, ["second"]);

    assert!(third.resolve("second", Decision::Abort).await?);
    assert_eq!(within(cancelled.recv()).await, Some(None));
    Ok(())
}

#[tokio::test]
async fn bad_sagas_are_explained_and_do_not_stop_a_worker() {
    const TEXTS: Queue<String> = Queue::new("seats");
    let hosts = Hosts::new();
    let node = ready(hosts.sagas(0).alone()).await;
    node.start("text", Saga::default().step(TEXTS, "window".into())).await.expect("it starts");
    for (saga, advice) in [
        (Saga::default().step(SEATS, 1), "choose another name"),
        (Saga::default().step(TEXTS, "x".repeat(1024)), "pass a key"),
        ((0..17).fold(Saga::default(), |saga, seat| saga.step(SEATS, seat)), "split it"),
    ] {
        let error = node.start("text", saga).await.expect_err("it is refused");
        assert!(error.to_string().ends_with(advice), "{error}");
    }
    let _cancelled = book_seats(&node);
    node.start("number", Saga::default().step(SEATS, 1)).await.expect("it starts");
    assert_eq!(within(node.ended("number")).await.expect("it exists").status, SagaStatus::Done);
    let text = node.progress("text").await.expect("it runs").expect("it exists");
    assert!(text.steps[0].error.as_ref().is_some_and(|error| error.starts_with(b"the step has other types")));
}
