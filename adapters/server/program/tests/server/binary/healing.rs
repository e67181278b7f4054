//! Nodes whose data are lost, outdated, different or damaged.

use super::*;

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn node_with_emptied_or_outdated_directory_rejoins_under_a_new_id() {
    let data = TempDir::new().expect("a directory");
    let (peers, clients): (Vec<_>, Vec<_>) = (0..3).map(|_| (free_address(), free_address())).unzip();
    let cluster = format!("1={},2={},3={}", peers[0], peers[1], peers[2]);
    let directory = |node: usize| data.path().join(node.to_string());
    let start = |node: usize| {
        Process::start(&serve(&(node + 1).to_string(), &cluster, &clients[node], &directory(node)))
    };
    create_voters(&cluster, data.path());
    let mut nodes: Vec<_> = (0..3).map(start).collect();
    wait_for_status(&clients[0], 3);
    nodes.remove(1);
    assert_eq!(request_until_available(&clients[0], "SET k acknowledged", 5), "+OK\r\n");
    nodes.clear();

    std::fs::rename(directory(2), directory(3)).expect("it is there");
    let (_behind, emptied) = (start(1), start(2));
    // Without the node that has the data, the other two are no majority.
    assert!(request(&clients[1], "SET k other NX", 4).starts_with('-'));
    let _intact = start(0);
    assert_eq!(request_until_available(&clients[1], "GET k", 19), "$12\r\nacknowledged\r\n");
    wait_for_member(&clients[0], 4);
    assert_eq!(request_until_available(&clients[2], "GET k", 19), "$12\r\nacknowledged\r\n");

    // The original directory belongs to node 3, which was replaced meanwhile.
    drop(emptied);
    std::fs::remove_dir_all(directory(2)).expect("it is there");
    std::fs::rename(directory(3), directory(2)).expect("it is there");
    let mut back = start(2);
    wait_for_member(&clients[0], 5);
    assert_eq!(request_until_available(&clients[2], "GET k", 19), "$12\r\nacknowledged\r\n");
    assert!(directory(2).join("node-3").join("identity.json").exists(), "its data are kept");

    // A service manager does not restart a node that was removed.
    assert!(run(&["members", "remove", &clients[2], "--connect", &clients[0]]).status.success());
    assert_eq!(back.0.wait().expect("a child").code(), Some(5));
    assert_eq!(start(2).0.wait().expect("a child").code(), Some(5));
}

/// Only Linux has the addresses after 127.0.0.1 by default.
#[test]
#[cfg(target_os = "linux")]
fn node_without_data_finds_its_peers_if_they_advertise_addresses_for_others() {
    let data = TempDir::new().expect("a directory");
    let ports = [free_address(), free_address(), free_address()];
    let [peer, client, closed] = ports.each_ref().map(|address| address.rsplit_once(':').expect("a port").1);
    let cluster = format!("1=127.0.0.1:{peer},2=127.0.0.2:{peer},3=127.0.0.3:{peer}");
    let clients = [1, 2, 3].map(|host| format!("127.0.0.{host}:{client}"));
    let advertised = format!("127.0.0.1:{closed}");
    let directory = |node: usize| data.path().join(node.to_string());
    let start = |node: usize| {
        let (id, directory) = ((node + 1).to_string(), directory(node));
        let mut arguments = serve(&id, &cluster, &clients[node], &directory);
        arguments.extend(["--advertise", &advertised]);
        Process::start(&arguments)
    };
    create_voters(&cluster, data.path());
    let mut nodes: Vec<_> = (0..3).map(start).collect();
    assert_eq!(request_until_available(&clients[2], "SET k acknowledged", 5), "+OK\r\n");
    nodes.pop();
    std::fs::remove_dir_all(directory(2)).expect("it is there");
    nodes.push(start(2));
    wait_for_member(&clients[0], 4);
    assert_eq!(request_until_available(&clients[2], "GET k", 19), "$12\r\nacknowledged\r\n");

    // Without its settings and its file of identity, the node finds its latest ID in its log.
    nodes.pop();
    for file in ["node.json", "identity.json"] {
        std::fs::remove_file(directory(2).join(file)).expect("it is there");
    }
    nodes.push(start(2));
    assert_eq!(request_until_available(&clients[2], "GET k", 19), "$12\r\nacknowledged\r\n");
    assert!(request(&clients[2], "QUORATE.STATUS", 15).ends_with("id\r\n:4\r"), "it has kept its ID");
}

/// Writes the key `k` until the replicas have been compared. Returns true if all writes have succeeded.
fn write_for_an_interval(address: &str) -> bool {
    const CLIENTS: u64 = 40;
    let writes = INTERVAL / CLIENTS + 2;
    let write = || {
        let mut socket = TcpStream::connect(address).expect("it listens");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let request = b"*3\r\n$3\r\nSET\r\n$8\r\n{k}other\r\n$1\r\nv\r\n";
        socket.write_all(&request.repeat(writes as usize)).expect("it reads");
        let replies = BufReader::new(socket).lines().take(writes as usize);
        replies.filter(|reply| reply.as_ref().expect("a reply to each") == "+OK").count() as u64 == writes
    };
    std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..CLIENTS).map(|_| scope.spawn(write)));
        clients.into_iter().all(|client| client.join().expect("it ends"))
    })
}

/// Replaces a value in the log of a node that does not run. The checksums are right, as if the node's memory
/// had failed.
fn change_log(directory: &Path, from: &[u8], to: &[u8]) {
    let identity = quorate_disk::owner(directory).expect("a directory").expect("a log");
    let reader = LogReader::open(directory, identity).expect("a log");
    let records: Vec<_> = reader.records().collect::<Result<_, _>>().expect("valid records");
    assert!(reader.snapshots().is_empty());
    drop(reader);
    for file in std::fs::read_dir(directory).expect("it exists") {
        let file = file.expect("an entry").path();
        let is_log = file.extension().is_some_and(|extension| extension != "json");
        if is_log || file.ends_with("mark") || file.ends_with("reserve") {
            std::fs::remove_file(file).expect("it exists");
        }
    }
    let options = Options { segment_bytes: 128 << 20, max_record_bytes: 96 << 20, ..Options::default() };
    let (mut log, _) = RecordLog::open(directory, identity, options).expect("a new log");
    let mut changed = 0;
    for (group, mut record) in records {
        while let Some(at) = record.windows(from.len()).position(|bytes| bytes == from) {
            record[at..at + to.len()].copy_from_slice(to);
            changed += 1;
        }
        log.append(group, &record).expect("it fits");
    }
    log.sync().expect("the disk works");
    assert!(changed > 0, "the log has the value");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn node_with_other_data_than_a_majority_gets_a_copy() {
    for size in [2, 3] {
        let data = TempDir::new().expect("a directory");
        let (peers, clients): (Vec<_>, Vec<_>) = (0..size).map(|_| (free_address(), free_address())).unzip();
        let cluster =
            (1..).zip(&peers).map(|(id, peer)| format!("{id}={peer}")).collect::<Vec<_>>().join(",");
        let directory = |node: usize| data.path().join(node.to_string());
        let start = |node: usize| {
            Process::start(&serve(&(node + 1).to_string(), &cluster, &clients[node], &directory(node)))
        };
        create_voters(&cluster, data.path());
        let mut nodes: Vec<_> = (0..size).map(start).collect();
        let last = size - 1;
        assert_eq!(request_until_available(&clients[0], "SET k original", 5), "+OK\r\n");
        assert!(write_for_an_interval(&clients[0]));
        assert_eq!(wait_for_status(&clients[0], size)["problems"], json!([]));

        nodes.pop();
        change_log(&directory(last), b"original", b"0riginal");
        nodes.push(start(last));
        wait_for_status(&clients[0], size);
        let has_served_all = write_for_an_interval(&clients[0]);
        if size == 3 {
            assert!(has_served_all, "the majority has refused a write");
            let started = Instant::now();
            while request_until_available(&clients[last], "GET k", 14) != "$8\r\noriginal\r\n" {
                assert!(started.elapsed() < TIMEOUT, "the node keeps its data");
            }
            while wait_for_status(&clients[0], size)["problems"] != json!([]) {
                assert!(started.elapsed() < TIMEOUT, "the difference stays");
            }
            let (mut replaced, mut log) = (nodes.remove(last), String::new());
            assert!(replaced.terminate());
            replaced.0.stderr.take().expect("piped").read_to_string(&mut log).expect("text");
            assert!(log.contains("differs from that of a majority"), "{log}");
            assert!(!directory(last).join("node-3").exists(), "the node has set its log aside");
        } else {
            // Nobody knows which of the two is right.
            let started = Instant::now();
            loop {
                let shown =
                    String::from_utf8(run(&["status", "--connect", &clients[0]]).stdout).expect("text");
                if shown.contains("node 1 is unavailable") && shown.contains("node 2 has other data") {
                    break;
                }
                assert!(started.elapsed() < TIMEOUT, "the difference is not reported: {shown}");
            }
            for client in &clients {
                while request(client, "GET k", 4) != "-CLU" {
                    assert!(started.elapsed() < TIMEOUT, "{client} still answers");
                }
                for command in ["SET other 1", "LOCK.OPEN 1 1000"] {
                    assert_eq!(request(client, command, 4), "-CLU", "{command}");
                }
            }

            // The operator can choose a node, also after a restart.
            nodes.clear();
            nodes.extend((0..size).map(start));
            while !run(&["members", "remove", &peers[1], "--connect", &clients[0]]).status.success() {
                assert!(started.elapsed() < TIMEOUT, "the other node cannot be removed");
            }
            assert_eq!(request_until_available(&clients[0], "GET k", 14), "$8\r\noriginal\r\n");
        }
    }
}

#[test]
fn only_node_of_a_cluster_recovers_what_precedes_damage() {
    let data = TempDir::new().expect("a directory");
    let [old, new] = ["old", "new"].map(|name| data.path().join(name).display().to_string());
    let (peer, client) = (free_address(), free_address());
    let init = ["init", "--listen", &client, "--peer-address", &peer, "--data", &old];
    assert!(run(&init).status.success());
    let mut node = Process::start(&["serve", "--data", &old]);
    for number in 10..60 {
        let set = format!("SET key:{number} value:{number}");
        assert_eq!(request_until_available(&client, &set, 5), "+OK\r\n");
    }
    assert!(node.terminate());
    let log = Path::new(&old).join("0000000000000001.log");
    let mut bytes = std::fs::read(&log).expect("the first segment");
    let at = bytes.windows(8).position(|text| text == b"value:40").expect("the log has the value");
    bytes[at] ^= 1;
    std::fs::write(&log, bytes).expect("it is there");

    let refused = run_failing(&["serve", "--data", &old]);
    assert!(refused.contains(&format!("quorate recover --from {old} --data")), "{refused}");
    let recover = ["recover", "--from", &old, "--data", &new];
    run_failing(&recover);
    let recovered = run(&[&recover[..], &["--accept-data-loss"]].concat());
    let said = String::from_utf8(recovered.stdout).expect("text");
    assert!(recovered.status.success() && said.contains("0000000000000001.log is damaged at byte"), "{said}");
    let _node = Process::start(&["serve", "--data", &new]);
    assert_eq!(request_until_available(&client, "GET key:39", 14), "$8\r\nvalue:39\r\n");
    assert_eq!(request_until_available(&client, "GET key:40", 5), "$-1\r\n");
}

#[test]
#[cfg(unix)]
fn node_refuses_writes_while_its_directory_is_moved_away() {
    let data = TempDir::new().expect("a directory");
    let (cluster, client) = (format!("1={}", free_address()), free_address());
    let [directory, moved] = ["0", "moved"].map(|name| data.path().join(name));
    create_voters(&cluster, data.path());
    let _node = Process::start(&serve("1", &cluster, &client, &directory));
    assert_eq!(request_until_available(&client, "SET k before", 5), "+OK\r\n");

    std::fs::rename(&directory, &moved).expect("it is there");
    let status = || String::from_utf8_lossy(&run(&["status", "--connect", &client]).stdout).into_owned();
    let is_reported =
        |_| status().split_whitespace().collect::<Vec<_>>().join(" ").contains("was deleted, moved");
    assert!((0..1000).any(is_reported), "{}", status());
    let refusal = "-CLUSTERDOWN the data directory";
    assert_eq!(request(&client, "SET k during", refusal.len()), refusal);

    std::fs::rename(&moved, &directory).expect("the path is free");
    assert_eq!(request_until_available(&client, "SET k after GET", 12), "$6\r\nbefore\r\n");
}
