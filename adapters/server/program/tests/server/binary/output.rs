//! A node whose output has a reader that stalls.

use super::*;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

/// The two ends of a stream that is full. A write to the second end blocks until the first one is read.
fn full_stream() -> (UnixStream, UnixStream) {
    let (reader, mut writer) = UnixStream::pair().expect("sockets");
    writer.set_nonblocking(true).expect("a socket");
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).expect("a socket");
    reader.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    (reader, writer)
}

/// Starts a command whose standard output and standard error are full. Also returns their reader.
fn start_stalled(command: &mut Command) -> (Process, UnixStream) {
    let (reader, writer) = full_stream();
    let stream = || OwnedFd::from(writer.try_clone().expect("a descriptor"));
    (Process(command.stdout(stream()).stderr(stream()).spawn().expect("it runs")), reader)
}

fn wait_for_exit(process: &mut Process) -> Option<i32> {
    let start = Instant::now();
    loop {
        if let Some(status) = process.0.try_wait().expect("a child") {
            return status.code();
        }
        assert!(start.elapsed() < TIMEOUT, "the process does not end");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn nodes_start_serve_and_stop_while_their_output_is_full() {
    let data = TempDir::new().expect("a directory");
    let [served, developed] = ["serve", "dev"].map(|name| data.path().join(name).display().to_string());
    let [first, second] = [(); 2].map(|()| free_address());
    init(&free_address(), &first, Path::new(&served));
    let (_, port) = second.rsplit_once(':').expect("a port");

    for (address, arguments) in [
        (&first, &["serve", "--data", &served][..]),
        (&second, &["dev", "--nodes", "1", "--port", port, "--data", &developed]),
    ] {
        let (mut node, _reader) = start_stalled(&mut quorate(arguments));
        wait_for_status(address, 1);
        assert_eq!(request_until_available(address, "ACL SETUSER audited", 5), "+OK\r\n");

        let (mut rival, _reader) = start_stalled(&mut quorate(arguments));
        assert_eq!(wait_for_exit(&mut rival), Some(1));
        let missing_command = ["lock", "a", "--connect", address, "--", "/nonexistent"];
        let (mut holder, _reader) = start_stalled(&mut quorate(&missing_command));
        assert_eq!(wait_for_exit(&mut holder), Some(1));

        kill_process(Pid::from_child(&node.0), Signal::TERM).expect("a child");
        assert_eq!(wait_for_exit(&mut node), Some(0));
    }
}

#[test]
fn dropped_lines_are_counted_and_audit_lines_are_kept() {
    const REFUSALS: usize = 6_000;
    let data = TempDir::new().expect("a directory");
    let [address, http] = [(); 2].map(|()| free_address());
    init(&free_address(), &address, data.path());
    let mut serve = quorate(&["serve", "--log", "json", "--http", &http, "--data"]);
    let (_node, log) = start_stalled(serve.arg(data.path()).env("RUST_LOG", "info,quorate_frontend=debug"));
    wait_for_status(&address, 1);

    // The node logs each refusal.
    assert_eq!(request_until_available(&address, "ACL SETUSER ann on nopass +acl", 5), "+OK\r\n");
    let mut client = TcpStream::connect(&address).expect("it listens");
    write!(client, "AUTH ann any\r\n{}", "GET k\r\n".repeat(REFUSALS)).expect("it reads");
    assert_eq!(BufReader::new(client).lines().take(1 + REFUSALS).count(), 1 + REFUSALS);
    assert_eq!(request(&address, "ACL SETUSER after-the-flood", 5), "+OK\r\n");

    let metric = |name: &str| -> f64 {
        let mut scrape = TcpStream::connect(&http).expect("it listens");
        scrape.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n").expect("it reads");
        let metrics = std::io::read_to_string(scrape).expect("a page");
        metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("a count")
    };
    let counted = metric("quorate_log_lines_dropped_total");
    assert!(counted > 0.0);

    let mut lines = BufReader::new(log).lines().map(|line| line.expect("a line in time"));
    assert!(lines.any(|line| line.contains("after-the-flood")));
    let notice = lines.find(|line| line.contains("Q414")).expect("a notice");
    let notice: Value = serde_json::from_str(&notice).expect("JSON");
    assert!(notice["dropped"].as_f64() >= Some(counted), "{notice}");
    assert!(metric(r#"quorate_logged_problems_total{code="Q414"}"#) > 0.0);
}
