//! Tests of the `quorate lock` binary with nodes in this process.

use crate::support::{TIMEOUT, TestClient, TestServer, cluster, data_directory};

use quorate_server::ServerNode;
use rustix::process::{Pid, Signal, kill_process_group};
use std::process::{ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::signal::unix::{self, SignalKind};

/// Running nodes and their data directories.
struct TestCluster {
    running: Vec<(Arc<ServerNode>, TestServer)>,
    _data: TempDir,
}

impl TestCluster {
    async fn start(count: u64) -> Self {
        let data = data_directory();
        Self { running: cluster(count, &data).await, _data: data }
    }

    fn addresses(&self) -> String {
        let addresses = self.running.iter().map(|(_, served)| served.address.to_string());
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Shuts a node down after its clients have received their replies.
    async fn stop(&mut self, at: usize) {
        let (node, served) = self.running.remove(at);
        served.stop.send_replace(true);
        node.shutdown().await;
    }

    /// A client with an open session.
    async fn open_session(&self) -> (TestClient, String) {
        let mut client = TestClient::connect(&self.running[0].1).await;
        let session = client.request("LOCK.OPEN 1 3600000").await;
        (client, session)
    }

    /// Waits until a session is queued for a lock.
    async fn wait_for_waiter(&self) {
        TestClient::connect(&self.running[0].1).await.wait_for_waiter().await;
    }

    /// `quorate lock printer` with a script, and with a long `--wait` unless `options` have one.
    fn lock(&self, options: &str, script: &str) -> Command {
        let wait = if options.contains("--wait") { "" } else { "--wait 60s" };
        lock(&format!("printer --connect {} {wait} {options}", self.addresses()), &["sh", "-c", script])
    }
}

fn lock(options: &str, command: &[&str]) -> Command {
    let mut lock = quorate(&format!("lock {options}"));
    lock.arg("--").args(command);
    lock
}

/// A script starts its background jobs with SIGINT ignored. Their children inherit that, and then neither
/// `quorate lock` nor `sh` reacts to the signal. A handler is not inherited, so one that does nothing gives
/// the children the default, and changes nothing for this process.
fn stop_passing_on_ignored_interrupt() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.map_or(0, |bits| u64::from_str_radix(bits.trim(), 16).expect("a mask"));
    if ignored >> (Signal::INT.as_raw() - 1) & 1 == 1 {
        // Tokio never removes a handler.
        drop(unix::signal(SignalKind::interrupt()).expect("a handler"));
    }
}

fn quorate(arguments: &str) -> Command {
    stop_passing_on_ignored_interrupt();
    let mut quorate = Command::new(env!("CARGO_BIN_EXE_quorate"));
    quorate.args(arguments.split_whitespace());
    quorate.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    quorate
}

async fn output(mut lock: Command) -> (Option<i32>, String, String) {
    let output = tokio::time::timeout(TIMEOUT, lock.output()).await.expect("it ends in time");
    let Output { status, stdout, stderr } = output.expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (status.code(), text(stdout), text(stderr))
}

/// A running `quorate lock` and the output of its command.
struct LockProcess(Child, Lines<BufReader<ChildStdout>>);

impl LockProcess {
    fn start(mut lock: Command) -> Self {
        let mut child = lock.stdin(Stdio::piped()).stderr(Stdio::inherit()).spawn().expect("it runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self(child, lines)
    }

    /// Also waits for the first line on standard error, and returns it.
    #[cfg(target_os = "linux")]
    async fn start_until_notice(mut lock: Command) -> (Self, String) {
        let mut child = lock.stdin(Stdio::piped()).spawn().expect("it runs");
        let mut notices = BufReader::new(child.stderr.as_mut().expect("piped")).lines();
        let notice = tokio::time::timeout(TIMEOUT, notices.next_line()).await.expect("a line in time");
        let notice = notice.expect("text").expect("it has not ended");

        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        (Self(child, lines), notice)
    }

    async fn line(&mut self) -> String {
        let line = tokio::time::timeout(TIMEOUT, self.1.next_line()).await.expect("a line in time");
        line.expect("text").expect("it has not ended")
    }

    /// Lets a script continue that waits in `read`.
    fn close_input(&mut self) {
        self.0.stdin = None;
    }

    async fn signal(&self, signal: &str) {
        send_signal(signal, self.0.id().expect("it runs")).await;
    }

    async fn end(&mut self) -> ExitStatus {
        tokio::time::timeout(TIMEOUT, self.0.wait()).await.expect("it ends in time").expect("a child")
    }
}

/// Sends a signal. Returns false if there is no such process.
async fn send_signal(signal: &str, process: u32) -> bool {
    // A minimal system has `kill` only in its shell.
    let command = format!("kill {signal} {process}");
    let status = Command::new("sh").args(["-c", &command]).stderr(Stdio::null()).status();
    status.await.expect("the shell runs").success()
}

/// Waits until a process has ended.
async fn wait_until_gone(process: u32) {
    let start = Instant::now();
    while send_signal("-0", process).await {
        assert!(start.elapsed() < TIMEOUT, "{process} is still there");
    }
}

#[tokio::test]
async fn command_gets_lock_name_and_token_and_its_status_is_returned() {
    let nodes = TestCluster::start(3).await;
    let script = "echo $QUORATE_LOCK $QUORATE_TOKEN; exit";
    let mut last = 0;
    for status in [0, 3, 7] {
        let (code, said, errors) = output(nodes.lock("", &format!("{script} {status}"))).await;
        assert_eq!((code, errors.as_str()), (Some(status), ""));
        let token =
            said.trim_end().strip_prefix("printer ").expect("the name").parse::<u64>().expect("a token");
        assert!(token > last, "{token} after {last}");
        last = token;
    }
    assert_eq!(output(nodes.lock("", "kill -9 $$")).await.0, Some(128 + 9));
}

#[tokio::test]
async fn leader_and_waiting_candidate_are_watched_and_listed() {
    let nodes = TestCluster::start(3).await;
    let connect = format!("--connect {}", nodes.addresses());
    let mut watching = LockProcess::start(quorate(&format!("watch reports {connect}")));
    assert_eq!(watching.line().await, "free");
    let elect = |address: &str| {
        let mut elect = quorate(&format!("elect reports --value {address} {connect}"));
        elect.args(["--", "sh", "-c", "echo $QUORATE_TOKEN; sleep 1000"]);
        LockProcess::start(elect)
    };
    let mut first = elect("one:80");
    let token = first.line().await;
    assert_eq!(watching.line().await, format!("{token} one:80"));
    let mut second = elect("two:80");
    nodes.wait_for_waiter().await;
    let listed = output(quorate(&format!("locks rep --connect {}", nodes.running[1].1.address))).await;
    let rows: Vec<Vec<_>> = listed.1.lines().map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(
        (&rows[1][..3], &rows[1][5..]),
        (&["holds", "exclusive", &token][..], &["reports", "one:80"][..])
    );
    assert_eq!(
        (&rows[2][..3], &rows[2][5..]),
        (&["waits", "exclusive", "-"][..], &["reports", "two:80"][..])
    );
    first.signal("-TERM").await;
    let next = second.line().await;
    assert!(next.parse::<u64>().expect("a token") > token.parse().expect("a token"));
    // The observer may see the moment without a leader.
    let seen = watching.line().await;
    assert!(seen == format!("{next} two:80") || seen == "free", "{seen}");
}

#[tokio::test]
async fn shared_lock_and_semaphore_admit_several_commands() {
    let nodes = TestCluster::start(1).await;
    for options in ["--shared", "--semaphore 2"] {
        let start = || LockProcess::start(nodes.lock(options, "echo up; sleep 1000"));
        let (mut one, mut other) = (start(), start());
        assert_eq!((one.line().await, other.line().await), ("up".to_owned(), "up".to_owned()));
        let listed = output(quorate(&format!("locks --connect {}", nodes.addresses()))).await.1;
        let holder = format!("{}: sh (pid ", rustix::system::uname().nodename().to_string_lossy());
        assert!(listed.matches(&holder).count() == 2 && !listed.contains("sleep"), "{listed}");
        assert_eq!(output(nodes.lock("--wait 0s", "echo run")).await.0, Some(3));
        for mut process in [one, other] {
            process.signal("-TERM").await;
            process.end().await;
        }
    }
}

#[tokio::test]
async fn held_lock_is_not_acquired_within_the_timeout() {
    let nodes = TestCluster::start(1).await;
    let (mut client, session) = nodes.open_session().await;
    client.request(&format!("LOCK.ACQUIRE {session} printer")).await;
    for wait in ["300ms", "0s"] {
        let why = format!("lock 'printer' was not acquired within {wait}: another client holds the lock");
        // On a busy machine, the node may reply too late to name the reason.
        for last in [false, false, false, true] {
            let (code, said, errors) = output(nodes.lock(&format!("--wait {wait}"), "echo run")).await;
            assert_eq!(said, "", "{errors}");
            if last || errors.contains(&why) {
                assert!(code == Some(3) && errors.contains(&why), "{code:?}: {errors}");
                break;
            }
        }
    }
}

#[tokio::test]
async fn waiting_command_runs_once_the_lock_is_released() {
    let nodes = TestCluster::start(3).await;
    let (mut client, session) = nodes.open_session().await;
    let token = client.request(&format!("LOCK.ACQUIRE {session} printer")).await;
    // The session's lease is longer than the test, so only the release can free the lock.
    let mut waiting = LockProcess::start(nodes.lock("--wait 10m", "echo run"));
    nodes.wait_for_waiter().await;
    client.assert_replies(&[(&format!("LOCK.RELEASE {session} printer {token}"), "1")]).await;
    assert_eq!(waiting.line().await, "run");
    assert!(waiting.end().await.success());
    // The lock was released.
    let again = client.request(&format!("LOCK.ACQUIRE {session} printer 0")).await;
    assert!(again.parse::<u64>().is_ok(), "{again}");
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn lock_is_renewed_through_failover_of_its_node() {
    let mut nodes = TestCluster::start(3).await;
    let mut keeping = LockProcess::start(nodes.lock("--ttl 10s", "echo $QUORATE_TOKEN; sleep 15; echo done"));
    let token = keeping.line().await.parse::<u64>().expect("a token");
    // The command is connected to the first address.
    nodes.stop(0).await;
    assert_eq!(keeping.line().await, "done");
    assert!(keeping.end().await.success());
    let (mut client, session) = nodes.open_session().await;
    let next = client.request(&format!("LOCK.ACQUIRE {session} printer 0")).await;
    assert!(next.parse::<u64>().expect("it was given back") > token);
}

#[tokio::test]
async fn waiter_fails_over_when_its_node_stops() {
    let mut nodes = TestCluster::start(3).await;
    let mut last = TestClient::connect(&nodes.running[2].1).await;
    let session = last.request("LOCK.OPEN 1 3600000").await;
    let token = last.request(&format!("LOCK.ACQUIRE {session} printer")).await;
    let mut waiting = LockProcess::start(nodes.lock("", "echo run"));
    nodes.wait_for_waiter().await;
    nodes.stop(0).await;
    last.assert_replies(&[(&format!("LOCK.RELEASE {session} printer {token}"), "1")]).await;
    assert_eq!(waiting.line().await, "run");
    assert!(waiting.end().await.success());
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn killed_lock_command_takes_its_process_group_with_it() {
    let nodes = TestCluster::start(1).await;
    let mut killed = LockProcess::start(nodes.lock("--ttl 4s", "sleep 1000 & echo $!; echo $$; wait"));
    let (one, other) = (killed.line().await, killed.line().await);
    killed.signal("-KILL").await;
    killed.end().await;
    wait_until_gone(one.parse().expect("a number")).await;
    wait_until_gone(other.parse().expect("a number")).await;
    assert_eq!(output(nodes.lock("", "exit 5")).await.0, Some(5), "the lease expires");
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn lock_is_held_until_the_background_processes_have_ended() {
    let nodes = TestCluster::start(1).await;
    let lock = nodes.lock("", "exec 3<&0; setsid cat <&3 & echo $!; exit 7");
    let (mut lock, notice) = LockProcess::start_until_notice(lock).await;
    let left = lock.line().await;
    assert!(notice.contains(&format!("background processes: {left} (")), "{notice}");
    assert_eq!(output(nodes.lock("--wait 0s", "true")).await.0, Some(3));

    lock.close_input();
    assert_eq!(lock.end().await.code(), Some(7));
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn signal_ends_the_wait_and_stops_the_background_processes() {
    let nodes = TestCluster::start(1).await;
    // The first process ignores only SIGINT, and the second one also SIGTERM.
    for (options, script) in [("--ttl 1h --grace 30m", ""), ("--grace 1s", "trap '' TERM;")] {
        let lock = nodes.lock(options, &format!("{script} sleep 1000 & echo $!"));
        let (mut lock, _) = LockProcess::start_until_notice(lock).await;
        let left = lock.line().await.parse().expect("a number");

        lock.signal("-INT").await;
        assert_eq!(lock.end().await.code(), Some(128 + 2));
        assert!(!send_signal("-0", left).await, "it has ended");
        assert_eq!(output(nodes.lock("--wait 0s", "true")).await.0, Some(0));
    }
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn command_ends_if_its_lock_is_killed_or_paused_with_its_whole_process_group() {
    let nodes = TestCluster::start(1).await;
    for signal in [Signal::KILL, Signal::STOP] {
        let mut lock = nodes.lock("--ttl 2s", "sleep 1000 & sleep 0.5; echo $!; wait");
        lock.process_group(0);
        let mut ended = LockProcess::start(lock);
        let started_by_command = ended.line().await.parse().expect("a number");
        let group = ended.0.id().and_then(|id| Pid::from_raw(id as i32)).expect("it runs");
        kill_process_group(group, signal).expect("it runs");
        wait_until_gone(started_by_command).await;
    }
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
#[cfg(target_os = "linux")]
async fn command_ends_with_its_lock_also_in_another_process_group_or_session() {
    let nodes = TestCluster::start(1).await;
    for starter in ["exec timeout 60", "timeout 60", "setsid"] {
        for signal in ["-TERM", "-KILL", "-STOP"] {
            let script = format!("{starter} sh -c 'echo $$; exec sleep 1000'; true");
            let mut lock = LockProcess::start(nodes.lock("--shared --ttl 4s", &script));
            let started_by_command = lock.line().await.parse().expect("a number");
            lock.signal(signal).await;
            wait_until_gone(started_by_command).await;
        }
    }
}

#[tokio::test]
async fn command_under_two_locks_gets_a_signal_once() {
    let nodes = TestCluster::start(1).await;
    let script =
        "trap 'echo signal; got=1' INT; echo up; until [ $got ]; do sleep 0.02; done; sleep 0.5; echo done";
    let inner = nodes.lock("", script);
    let mut outer = lock(&format!("outer --connect {}", nodes.addresses()), &[]);
    outer.arg(inner.as_std().get_program()).args(inner.as_std().get_args());
    let mut outer = LockProcess::start(outer);
    assert_eq!(outer.line().await, "up");
    outer.signal("-INT").await;
    assert_eq!((outer.line().await, outer.line().await), ("signal".to_owned(), "done".to_owned()));
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
#[cfg(target_os = "linux")]
async fn lock_is_held_after_a_signal_until_all_processes_have_ended() {
    let nodes = TestCluster::start(1).await;
    for option in ["", "--on-lost continue"] {
        let slow = "trap 'sleep 6; read _ <&3; exit' TERM; echo up; while :; do sleep 0.02; done";
        let mut lock =
            LockProcess::start(nodes.lock(
                &format!("--ttl 5s {option}"),
                &format!("exec 3<&0; sh -c \"{slow}\" & echo $! $$; wait"),
            ));
        let mut lines = [lock.line().await, lock.line().await];
        lines.sort();
        let (slow, shell) = lines[0].split_once(' ').expect("two numbers");
        lock.signal("-TERM").await;
        wait_until_gone(shell.parse().expect("a number")).await;
        assert!(send_signal("-0", slow.parse().expect("a number")).await, "it still works");
        assert_eq!(output(nodes.lock("--wait 0s", "true")).await.0, Some(3));
        lock.close_input();
        assert_eq!(lock.end().await.code(), Some(128 + 15));
        assert!(!send_signal("-0", slow.parse().expect("a number")).await, "it has ended");
    }
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn signal_that_was_ignored_at_the_start_ends_nothing() {
    let nodes = TestCluster::start(1).await;
    let lock = nodes.lock("", "echo up; read _; sleep 1; echo done");
    // As `nohup` does.
    let mut ignoring = Command::new("sh");
    ignoring.args(["-c", "trap '' HUP; exec \"$0\" \"$@\""]).arg(lock.as_std().get_program());
    ignoring.args(lock.as_std().get_args()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut ignoring = LockProcess::start(ignoring);
    assert_eq!(ignoring.line().await, "up");
    ignoring.signal("-HUP").await;
    ignoring.close_input();
    assert_eq!(ignoring.line().await, "done");
    assert!(ignoring.end().await.success());
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn command_is_stopped_before_its_lease_expires() {
    /// The command measures its own time, in ticks of 100 ms. A slow machine makes it count fewer.
    const MAX_TICKS: u32 = 70;

    // The second command ignores SIGTERM.
    for (trap, last_line) in [("echo stopped; exit", Some("stopped")), ("", None)] {
        let mut nodes = TestCluster::start(1).await;
        let script = format!(
            "trap '{trap}' TERM; sleep 1000 & echo $!; read _; \
             for _ in $(seq {MAX_TICKS}); do sleep 0.1; done; echo survived"
        );
        let before_lease = Instant::now();
        let mut losing = LockProcess::start(nodes.lock("--ttl 4s --grace 2s", &script));
        let other = losing.line().await.parse().expect("a number");

        nodes.stop(0).await;
        losing.close_input();
        assert_eq!(losing.end().await.code(), Some(4));
        assert!(before_lease.elapsed() > Duration::from_millis(1500), "it has ended before the grace period");

        wait_until_gone(other).await;
        assert_eq!(losing.1.next_line().await.expect("text").as_deref(), last_line);
    }
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn child_from_before_the_command_survives_the_loss_of_the_lock() {
    let mut nodes = TestCluster::start(1).await;
    let lock = nodes.lock("--ttl 4s", "echo up; sleep 1000");
    // As bash does for `quorate lock ... 2> >(logger)`.
    let mut shell = Command::new("sh");
    shell.args(["-c", "sleep 1000 & echo $!; exec \"$0\" \"$@\""]).arg(lock.as_std().get_program());
    shell.args(lock.as_std().get_args()).stdout(Stdio::piped()).process_group(0);
    let mut shell = LockProcess::start(shell);
    let earlier = shell.line().await.parse().expect("a number");
    assert_eq!(shell.line().await, "up");
    nodes.stop(0).await;
    assert_eq!(shell.end().await.code(), Some(4));
    assert!(send_signal("-KILL", earlier).await, "it still runs");
}

#[tokio::test]
async fn command_may_continue_without_the_lock() {
    let mut nodes = TestCluster::start(1).await;
    let mut losing = LockProcess::start(
        nodes.lock("--ttl 1s --on-lost continue", "echo up; read _; sleep 3; echo done; exit 7"),
    );
    losing.line().await;
    nodes.stop(0).await;
    losing.close_input();
    assert_eq!(losing.line().await, "done");
    assert_eq!(losing.end().await.code(), Some(7));
}

#[tokio::test]
async fn command_of_a_closed_session_is_killed_at_once() {
    let nodes = TestCluster::start(1).await;
    let mut losing =
        LockProcess::start(nodes.lock("--ttl 3s", "trap '' TERM; echo up; while :; do sleep 0.02; done"));
    losing.line().await;
    let mut client = TestClient::connect(&nodes.running[0].1).await;
    // The session of `quorate lock` has one of the first numbers.
    for session in 0..200 {
        client.assert_replies(&[(&format!("LOCK.CLOSE {session}"), "OK")]).await;
    }
    assert_eq!(losing.end().await.code(), Some(4));
}

#[tokio::test]
async fn command_ends_with_its_lease_while_the_client_is_paused() {
    let nodes = TestCluster::start(1).await;
    let mut paused = LockProcess::start(nodes.lock("--ttl 2s", "sleep 1000 & echo $!; wait"));
    let started_by_command = paused.line().await.parse().expect("a number");
    paused.signal("-STOP").await;
    wait_until_gone(started_by_command).await;
    assert_eq!(output(nodes.lock("", "exit 5")).await.0, Some(5));
    paused.signal("-CONT").await;
    assert_eq!(paused.end().await.code(), Some(4));
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn command_ends_if_its_guard_is_killed() {
    let nodes = TestCluster::start(1).await;
    let mut guarded = LockProcess::start(nodes.lock("--ttl 1h", "echo $$ $PPID; sleep 1000"));
    let line = guarded.line().await;
    let (command, guard) = line.split_once(' ').expect("two numbers");
    assert!(send_signal("-KILL", guard.parse().expect("a number")).await);
    assert_eq!(guarded.end().await.code(), Some(1));
    assert!(!send_signal("-0", command.parse().expect("a number")).await, "it has ended");
    assert_eq!(output(nodes.lock("", "exit 5")).await.0, Some(5), "the lock was released");
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn command_continues_if_its_guard_is_paused_while_the_lock_is_renewed() {
    let nodes = TestCluster::start(1).await;
    let mut guarded =
        LockProcess::start(nodes.lock("--ttl 5s", "echo $PPID; read _; sleep 1; echo done; exit 7"));
    let guard = guarded.line().await.parse().expect("a number");
    assert!(send_signal("-STOP", guard).await);
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert!(send_signal("-CONT", guard).await);
    guarded.close_input();
    assert_eq!(guarded.line().await, "done");
    assert_eq!(guarded.end().await.code(), Some(7));
}

#[tokio::test]
async fn signal_is_forwarded_and_the_lock_released() {
    let nodes = TestCluster::start(1).await;
    let (mut client, session) = nodes.open_session().await;
    for (signal, name) in [("-TERM", "TERM"), ("-INT", "INT")] {
        let script = format!("trap 'exit 9' {name}; echo up; while :; do sleep 0.02; done");
        let mut reply = LockProcess::start(nodes.lock("", &script));
        assert_eq!(reply.line().await, "up");
        reply.signal(signal).await;
        assert_eq!(reply.end().await.code(), Some(9));
        let token = client.request(&format!("LOCK.ACQUIRE {session} printer 0")).await;
        client.assert_replies(&[(&format!("LOCK.RELEASE {session} printer {token}"), "1")]).await;
    }
    client.request(&format!("LOCK.ACQUIRE {session} printer 0")).await;
    let mut waiting = LockProcess::start(nodes.lock("", "echo run"));
    nodes.wait_for_waiter().await;
    waiting.signal("-INT").await;
    assert_eq!(waiting.end().await.code(), Some(128 + 2));
}

#[tokio::test]
async fn lock_of_killed_client_is_granted_after_its_lease() {
    let nodes = TestCluster::start(1).await;
    let start = Instant::now();
    let mut killed = LockProcess::start(nodes.lock("--ttl 2s", "echo up; sleep 1000"));
    killed.line().await;
    killed.signal("-KILL").await;
    assert_eq!(killed.end().await.code(), None);
    assert_eq!(output(nodes.lock("", "exit 5")).await.0, Some(5));
    let took = start.elapsed();
    assert!(took >= Duration::from_secs(2), "{took:?}");
}

#[tokio::test]
async fn lock_command_errors_say_what_to_do() {
    let nodes = TestCluster::start(1).await;
    let (address, closed) = (nodes.addresses(), "127.0.0.1:1");
    let long = "x".repeat(65);
    for (options, command, code, why) in [
        (
            format!("x --connect {closed}"),
            "true",
            1,
            "no node can be reached (127.0.0.1:1: Connection refused",
        ),
        (format!("x --connect {closed},{address}"), "true", 0, ""),
        (format!("x --connect {address}"), "no-such-command", 1, "cannot run 'no-such-command'"),
        (format!("{long} --connect {address}"), "true", 2, "the name has 65 bytes; it must have 1 to 64"),
        ("x --connect here".to_owned(), "true", 2, "'here' is not an address"),
        ("x --connect http://here:1".to_owned(), "true", 2, "write HOST:PORT"),
        ("x --ttl soon".to_owned(), "true", 2, "invalid value 'soon' for '--ttl"),
        ("x --ttl 2days".to_owned(), "true", 2, "a lease duration must be between 1ms and 1day"),
        ("x --wait 1".to_owned(), "true", 2, "invalid value '1' for '--wait"),
        (format!("x --connect {address} --grace 9s"), "true", 2, "use --ttl 18s or more"),
    ] {
        let (status, _, errors) = output(lock(&options, &[command])).await;
        assert_eq!(status, Some(code), "{options}: {errors}");
        assert!(errors.contains(why), "{options}: {errors}");
    }
    let (status, _, errors) = output(lock("x", &[])).await;
    assert!(status == Some(2) && errors.contains("<COMMAND>"), "{errors}");
}

#[tokio::test]
async fn unsuitable_stores_are_named_without_their_password() {
    let stores = [TestCluster::start(1).await, TestCluster::start(1).await];
    let [one, two] = stores.each_ref().map(|store| &store.running[0].1);
    TestClient::connect(two).await.assert_replies(&[("SET quorate-lock:taken x", "OK")]).await;
    let (one, two) = (format!("redis://{}", one.address), format!("redis://{}", two.address));
    let with_login = one.replace("//", "//default:secret@");
    let cluster = TestCluster::start(3).await;
    let nodes = format!("redis://{}", cluster.addresses().replace(',', ",redis://"));
    for (options, code, why) in [
        (format!("x --on {one}"), 0, String::new()),
        (format!("x --on {one},{two},redis://127.0.0.1:1"), 0, "keep the lock".to_owned()),
        (format!("x --on {one},{with_login}"), 1, format!("{one} and {one} are the same server")),
        (format!("x --on {nodes}"), 1, "are the same server or cluster; name independent ones".to_owned()),
        (format!("x --on {with_login},redis://127.0.0.1:1"), 1, "only 1 of 2 stores can be used".to_owned()),
        (format!("taken --on {two}"), 1, format!("{two}: its key 'quorate-lock:taken' has a value that")),
        (format!("x --on {with_login}/no"), 2, "is not of the form redis[s]://".to_owned()),
        (format!("x --on {one} --connect a:1"), 2, "cannot be used with".to_owned()),
    ] {
        let (status, _, errors) = output(lock(&options, &["true"])).await;
        assert_eq!(status, Some(code), "{options}: {errors}");
        assert!(errors.contains(&why) && !errors.contains("secret"), "{options}: {errors}");
    }
}

#[tokio::test]
async fn lock_of_a_short_job_stays_for_its_least_time() {
    let nodes = TestCluster::start(1).await;
    let mut first = LockProcess::start(nodes.lock("--hold-at-least 1h", "echo $$"));
    wait_until_gone(first.line().await.parse().expect("a process")).await;
    let (status, printed, _) = output(nodes.lock("--wait 0s", "echo ran")).await;
    assert!(status != Some(0) && printed.is_empty(), "{status:?}: {printed}");
}
