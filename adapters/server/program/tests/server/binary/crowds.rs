//! A node with more clients than it serves.

use super::*;

#[test]
fn operator_works_on_a_full_node() {
    for is_protected in [false, true] {
        let data = TempDir::new().expect("a directory");
        let in_data = |line: &str| {
            let mut command = quorate(&Vec::from_iter(line.split_whitespace()));
            command.current_dir(data.path()).envs(is_protected.then_some(("QUORATE_PASSWORD", "secret")));
            command
        };
        let succeed = |line: &str| {
            let output = in_data(line).output().expect("it runs");
            assert!(output.status.success(), "{line}: {output:?}");
            String::from_utf8(output.stdout).expect("text")
        };
        let [peer, address] = [(); 2].map(|()| free_address());
        let [node_tls, tls] =
            if is_protected { ["--tls certificates/127.0.0.1", "--tls certificates"] } else { ["", ""] };
        succeed("certificates issue 127.0.0.1");
        succeed(&format!("init --peer-address {peer} --listen {address} --data node {node_tls}"));
        let _node = Process::started(in_data(&format!("serve --data node --connections 3 {node_tls}")));

        let connect = format!("--connect {address} {tls}");
        // A node that has just started grants locks before its status reports that it serves.
        let start = Instant::now();
        while !in_data(&format!("status {connect}")).output().expect("it runs").status.success() {
            assert!(start.elapsed() < TIMEOUT, "the node does not serve");
        }
        let mut holder = in_data(&format!("lock printer {connect} -- sh -c"));
        holder.arg("echo quorate: held; cat").stdin(Stdio::piped());
        let _holder = Process::started(holder);
        let _leaked = Vec::from_iter((0..60).map(|_| TcpStream::connect(&address).expect("it listens")));

        assert!(succeed(&format!("status {connect}")).contains("leader"));
        let refused = in_data(&format!("lock other {connect} -- true")).output().expect("it runs");
        let error = String::from_utf8(refused.stderr).expect("text");
        assert!(error.contains("max number of clients") && error.contains("--connections"), "{error}");
        assert!(succeed(&format!("locks {connect}")).contains("printer"));
        for command in ["members", "transactions", "backup file", "locks break printer"] {
            succeed(&format!("{command} {connect}"));
        }
    }
}

#[test]
#[cfg(target_os = "linux")]
fn each_port_queues_a_crowd_while_its_node_pauses() {
    const CROWD: usize = 300;
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").expect("Linux has it");
    let crowd = CROWD.min(allowed.trim().parse().expect("a number"));

    let data = TempDir::new().expect("a directory");
    let [peer, address, http] = [(); 3].map(|()| free_address());
    init(&peer, &address, data.path());
    let node = Process::start(&["serve", "--http", &http, "--data", data.path().to_str().expect("text")]);
    kill_process(Pid::from_child(&node.0), Signal::STOP).expect("a child");

    for port in [peer, address, http] {
        let port = port.parse().expect("an address");
        let queued = (0..crowd).map_while(|_| TcpStream::connect_timeout(&port, TIMEOUT / 10).ok());
        assert_eq!(queued.count(), crowd, "{port}");
    }
}
