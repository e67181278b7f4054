//! Tests of the `quorate` binary: nodes, `status`, `transactions`, `dev` and error messages.

mod crowds;
mod healing;
mod names;
mod output;
mod surroundings;

use quorate::cluster::Identity;
use quorate::{ClusterId, NodeId};
use quorate_disk::{LogReader, Options, RecordLog};
use quorate_kv::digest::INTERVAL;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Time limit for anything a test waits for.
const TIMEOUT: Duration = Duration::from_secs(60);

fn quorate(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(arguments: &[&str]) -> Output {
    quorate(arguments).output().expect("it runs")
}

/// Standard error of a run that must fail.
fn run_failing(arguments: &[&str]) -> String {
    let output = run(arguments);
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8(output.stderr).expect("text")
}

/// A process that is killed at the end of the test, also if that fails.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Fails if the process has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Process {
    /// Starts a node or a cluster and waits for its first line of output.
    fn start(arguments: &[&str]) -> Self {
        Self::started(quorate(arguments))
    }

    fn started(mut command: Command) -> Self {
        let mut child = command.spawn().expect("it runs");
        let mut line = String::new();
        let output = child.stdout.as_mut().expect("piped");
        BufReader::new(output).read_line(&mut line).expect("a line");
        if line.is_empty() {
            child.stderr.take().map(|mut errors| errors.read_to_string(&mut line));
            panic!("it has ended: {line}");
        }
        assert!(line.starts_with("quorate: "), "{line}");
        Self(child)
    }

    /// Sends SIGTERM and waits for the end of the process. Returns true if its exit status is 0.
    fn terminate(&mut self) -> bool {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("a child");
        self.0.wait().expect("a child").success()
    }
}

/// A free address. The system gives its port to no connection, so that a node can use it again later.
fn free_address() -> String {
    // No port is given to two tests, though the first may not have bound it yet. `dev` takes several.
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().hash_one(0)));
    let next = || NEXT.fetch_add(7, Ordering::Relaxed) % 17_000 + 15_000;
    let mut addresses = std::iter::repeat_with(|| format!("127.0.0.1:{}", next()));
    addresses.find(|address| TcpListener::bind(address).is_ok()).expect("endless")
}

/// Status of the cluster, once it has a leader and this many nodes can be reached.
fn wait_for_status(address: &str, reachable: usize) -> Value {
    let start = Instant::now();
    loop {
        let output = run(&["status", "--connect", address, "-o", "json"]);
        if output.status.success() {
            let status: Value = serde_json::from_slice(&output.stdout).expect("JSON");
            let nodes = status["nodes"].as_array().expect("nodes");
            let reached = nodes.iter().filter(|node| node["reachable"] == true).count();
            if !status["leader"].is_null() && reached == reachable {
                return status;
            }
        }
        assert!(start.elapsed() < TIMEOUT, "no leader in time: {output:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The encoded reply to an idempotent request, which is repeated until a quorum is available.
fn request_until_available(address: &str, request: &str, reply: usize) -> String {
    let start = Instant::now();
    loop {
        let reply = self::request(address, request, reply);
        if !reply.starts_with("-CLU") && !reply.starts_with("-TRY") {
            return reply;
        }
        assert!(start.elapsed() < TIMEOUT, "not in time: {request}");
    }
}

fn request(address: &str, command: &str, reply: usize) -> String {
    let mut socket = TcpStream::connect(address).expect("it listens");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let words: Vec<_> = command.split(' ').collect();
    write!(socket, "*{}\r\n", words.len()).expect("it reads");
    for word in words {
        write!(socket, "${}\r\n{word}\r\n", word.len()).expect("it reads");
    }
    let mut bytes = vec![0; reply];
    socket.read_exact(&mut bytes).expect("a reply");
    String::from_utf8(bytes).expect("text")
}

fn serve<'a>(id: &'a str, cluster: &'a str, listen: &'a str, data: &'a Path) -> Vec<&'a str> {
    let data = data.to_str().expect("a plain name");
    vec!["serve", "--id", id, "--cluster", cluster, "--listen", listen, "--data", data]
}

/// Bootstraps a cluster of one node.
fn init(peer: &str, listen: &str, data: &Path) {
    let data = data.to_str().expect("a plain name");
    assert!(run(&["init", "--peer-address", peer, "--listen", listen, "--data", data]).status.success());
}

/// Prepares the first voters in a list, under the IDs in the list. Node 1 has the directory `0`.
fn create_voters(cluster: &str, data: &Path) {
    let addresses = cluster.split(',').map(|entry| entry.split_once('=').expect("an entry").1.to_owned());
    let listed: std::collections::BTreeMap<_, _> = (1..).map(NodeId::new).zip(addresses).collect();
    for (at, &id) in listed.keys().enumerate() {
        let identity = Identity::first(ClusterId::new(7), id, &listed, quorate_kv::VERSION);
        quorate_server::create_node(&data.join(at.to_string()), identity).expect("a new directory");
    }
}

/// A command that holds a lock for the duration of two leases.
fn spawn_lock_command(connect: &str) -> Child {
    let script = "echo $QUORATE_TOKEN; sleep 20; echo still $QUORATE_TOKEN";
    let lock = ["lock", "printer", "--ttl", "10s", "--connect", connect, "--", "sh", "-c", script];
    quorate(&lock).stderr(Stdio::inherit()).spawn().expect("it runs")
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn cluster_survives_leader_kill_and_readmits_it() {
    let data = TempDir::new().expect("a directory");
    let (peers, clients): (Vec<_>, Vec<_>) = (0..3).map(|_| (free_address(), free_address())).unzip();
    let cluster = format!("1={},2={},3={}", peers[0], peers[1], peers[2]);
    let start = |node: usize| {
        let (id, data) = ((node + 1).to_string(), data.path().join(node.to_string()));
        Process::start(&serve(&id, &cluster, &clients[node], &data))
    };
    create_voters(&cluster, data.path());
    let mut nodes: Vec<_> = (0..3).map(start).collect();

    let leader = wait_for_status(&clients[0], 3)["leader"].as_u64().expect("a number") as usize - 1;
    let other = (leader + 1) % 3;
    assert_eq!(request_until_available(&clients[other], "SET k mine PX 3600000", 5), "+OK\r\n");
    let mut holder =
        Process(spawn_lock_command(&[&clients[leader], &clients[other]].map(String::as_str).join(",")));
    let mut said = BufReader::new(holder.0.stdout.take().expect("piped")).lines();
    let token = said.next().expect("a line").expect("text");
    nodes[leader].0.kill().expect("it runs");
    assert_eq!(request_until_available(&clients[other], "SET k other NX", 5), "$-1\r\n");
    assert_ne!(wait_for_status(&clients[other], 2)["leader"], Value::from(leader + 1));
    // The same session still holds the lock: it was renewed through another node.
    assert_eq!(said.next().expect("a line").expect("text"), format!("still {token}"));
    assert!(holder.0.wait().expect("a child").success());
    nodes[leader] = start(leader);
    assert_eq!(request_until_available(&clients[leader], "GET k", 10), "$4\r\nmine\r\n");
}

/// A node with a hard limit of `files` open files.
fn start_limited(files: u32, arguments: &[&str]) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit -n {files}; exec \"$0\" \"$@\""), env!("CARGO_BIN_EXE_quorate")]);
    command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn idle_clients_leave_files_for_snapshots() {
    const FILES: u32 = 150;
    const REFUSED: &[u8] = b"-ERR max number of clients reached\r\n";
    let data = TempDir::new().expect("a directory");
    let (peers, clients): (Vec<_>, Vec<_>) = (0..3).map(|_| (free_address(), free_address())).unzip();
    let cluster = format!("1={},2={},3={}", peers[0], peers[1], peers[2]);
    let directories = [0, 1, 2].map(|node| data.path().join(node.to_string()));
    let start = |node: usize| {
        let id = (node + 1).to_string();
        let mut arguments = serve(&id, &cluster, &clients[node], &directories[node]);
        // With a short log, a snapshot comes soon.
        arguments.extend(["--log-on-disk", "256"]);
        Process::started(start_limited(FILES, &arguments))
    };
    create_voters(&cluster, data.path());
    let mut nodes: Vec<_> = (0..3).map(start).collect();
    wait_for_status(&clients[0], 3);
    let mut writer = TcpStream::connect(&clients[0]).expect("it listens");
    writer.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let value = "v".repeat(500_000);
    let mut write = || {
        let request = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len());
        writer.write_all(request.as_bytes()).expect("it reads");
        let mut reply = [0; 5];
        writer.read_exact(&mut reply).expect("a reply");
        assert_eq!(&reply, b"+OK\r\n");
    };
    write();

    // Connects three times as many clients as there are files.
    let connect = |address: &String| {
        let sockets = (0..3 * FILES).map(|_| TcpStream::connect(address).expect("it listens"));
        sockets.collect::<Vec<_>>()
    };
    let idle: Vec<_> = std::thread::scope(|scope| {
        let storms: Vec<_> = clients.iter().map(|address| scope.spawn(move || connect(address))).collect();
        storms.into_iter().map(|storm| storm.join().expect("they connect")).collect()
    });
    let snapshots = |directory: &Path| {
        let files = directory.read_dir().expect("a directory");
        files.filter_map(Result::ok).any(|file| file.file_name().to_string_lossy().ends_with(".snapshot"))
    };
    let start = Instant::now();
    while !directories.iter().all(|directory| snapshots(directory)) {
        write();
        assert!(start.elapsed() < 2 * TIMEOUT, "no snapshot in time");
    }
    write();
    for (node, mut idle) in nodes.iter_mut().zip(idle) {
        assert!(node.0.try_wait().expect("a child").is_none(), "it runs");
        let mut last = idle.pop().expect("many");
        last.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut reply = Vec::new();
        last.read_to_end(&mut reply).expect("it is closed");
        assert_eq!(reply, REFUSED);
    }
    // The idle clients are disconnected, and new ones are served.
    for address in &clients {
        wait_for_status(address, 3);
    }
    for mut node in nodes {
        assert!(node.terminate(), "exit status after SIGTERM");
        let mut log = String::new();
        node.0.stderr.take().expect("piped").read_to_string(&mut log).expect("text");
        assert!(log.contains(&format!("the limit of open files is {FILES}")), "{log}");
        assert!((1..10).contains(&log.matches("refused new clients").count()), "{log}");
    }
}

#[test]
fn node_raises_its_soft_file_limit_or_refuses_to_start() {
    let data = TempDir::new().expect("a directory");
    let (peer, client) = (free_address(), free_address());
    let cluster = format!("1={peer}");
    let arguments = serve("1", &cluster, &client, data.path());
    let refused = start_limited(40, &arguments).output().expect("it runs");
    let said = String::from_utf8(refused.stderr).expect("text");
    assert_eq!(refused.status.code(), Some(1), "{said}");
    assert!(said.contains("the limit of open files is 40, but at least"), "{said}");

    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -Sn 40; ulimit -Hn 1000; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_quorate")]);
    command.args(&arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut node = Process::started(command);
    assert!(node.terminate(), "exit status after SIGTERM");
    let log = std::io::read_to_string(node.0.stderr.take().expect("piped")).expect("text");
    assert!(log.contains("the limit of open files is 1000"), "{log}");
}

/// Waits until a node votes.
fn wait_for_member(address: &str, id: u64) {
    let started = Instant::now();
    loop {
        let listed = run(&["members", "--connect", address, "-o", "json"]).stdout;
        let nodes: Value = serde_json::from_slice(&listed).unwrap_or_default();
        let node = nodes.as_array().and_then(|nodes| nodes.iter().find(|node| node["id"] == id));
        if node.is_some_and(|node| node["votes"] == true) {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "{nodes}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn files_of_another_program_are_kept() {
    let [peer, listen] = [(); 2].map(|()| free_address());
    for name in ["identity.json", "node.json"] {
        let (data, cluster) = (TempDir::new().expect("a directory"), format!("1={peer}"));
        let file = data.path().join(name);
        std::fs::write(&file, "precious").expect("there is space");
        let init = ["init", "--data", data.path().to_str().expect("a plain name")];
        for command in [&init[..], &serve("1", &cluster, &listen, data.path())] {
            let said = run_failing(command);
            assert!(said.contains(&format!("{name} is not a file of quorate")), "{said}");
        }
        assert_eq!(std::fs::read(&file).expect("it is kept"), b"precious");
    }
}

#[test]
fn commands_work_if_no_node_answers_at_its_advertised_address() {
    let data = TempDir::new().expect("a directory");
    let [own, listen, advertised] = [(); 3].map(|()| free_address());
    let cluster = format!("1={own}");
    init(&own, &listen, data.path());
    let mut arguments = serve("1", &cluster, &listen, data.path());
    arguments.extend(["--advertise", &advertised]);
    let _node = Process::start(&arguments);
    wait_for_status(&listen, 1);
    for command in ["status", "members", "upgrade"] {
        let output = run(&[command, "--connect", &listen]);
        assert!(output.status.success(), "{output:?}");
    }
}

/// Starts a cluster of one node, and returns its client address.
fn start_alone(data: &Path, password: Option<&str>) -> (Process, String) {
    let [peer, address] = [(); 2].map(|()| free_address());
    init(&peer, &address, data);

    let mut serve = quorate(&["serve", "--data", data.to_str().expect("a plain name")]);
    serve.envs(password.map(|password| ("QUORATE_PASSWORD", password)));
    (Process::started(serve), address)
}

#[test]
fn commands_skip_a_dead_node_but_not_a_refused_login() {
    let data = TempDir::new().expect("a directory");
    let (_open, open) = start_alone(&data.path().join("open"), None);
    let (_closed, closed) = start_alone(&data.path().join("closed"), Some("secret"));
    wait_for_status(&open, 1);
    wait_for_status(&format!("redis://default:secret@{closed}"), 1);

    let backup = format!("backup {}", data.path().join("backup").display());
    let leadership = format!("members leadership {open} normal");
    let commands = ["status", "members", &leadership, "locks", "upgrade", "transactions"];
    for command in commands.into_iter().chain(["export", "import", &backup, "lock a -- true"]) {
        let words = Vec::from_iter(command.split(' '));
        let run = |list: String| quorate(&words).env("QUORATE_CONNECT", list).output().expect("it runs");

        let skipped = run(format!("127.0.0.1:1,{open}"));
        assert!(skipped.status.success(), "{command}: {skipped:?}");

        let refused = run(format!("redis://default:wrong@{closed},{open}"));
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(refused.status.code() == Some(1) && said.contains(&closed), "{command}: {refused:?}");
    }

    let mut listed = quorate(&["members", "--connect", &format!("127.0.0.1:1,{open}")]);
    assert!(listed.env("QUORATE_CONNECT", &closed).output().expect("it runs").status.success());
}

/// Starts a node that waits for its cluster, and returns its client address.
fn start_empty(data: &Path) -> (Process, String) {
    let [peer, address] = [(); 2].map(|()| free_address());
    (Process::start(&serve("1", &format!("1={peer}"), &address, data)), address)
}

#[test]
fn commands_skip_an_empty_node_unless_no_member_answers() {
    let data = TempDir::new().expect("a directory");
    let (_empty, empty) = start_empty(&data.path().join("empty"));
    let (_member, member) = start_alone(&data.path().join("member"), None);
    wait_for_status(&member, 1);

    for command in ["status", "members", "export", "locks"] {
        let skipped = run(&[command, "--connect", &format!("{empty},{member}")]);
        assert!(skipped.status.success() && skipped.stderr.is_empty(), "{command}: {skipped:?}");
    }

    let said = run_failing(&["export", "--connect", &format!("{empty},127.0.0.1:1")]);
    assert!(said.contains("`quorate init"), "{said}");
}

#[test]
fn node_without_users_does_not_refuse_a_login_for_its_cluster() {
    let data = TempDir::new().expect("a directory");
    let (_empty, empty) = start_empty(&data.path().join("empty"));
    let (_member, member) = start_alone(&data.path().join("member"), None);
    assert_eq!(request_until_available(&member, "ACL SETUSER ann on >word ~* +@all -@admin", 5), "+OK\r\n");

    let list = format!("redis://ann:word@{empty},redis://ann:word@{member}");
    for command in [&["locks"][..], &["lock", "a", "--", "true"]] {
        let output = quorate(command).env("QUORATE_CONNECT", &list).output().expect("it runs");
        assert!(output.status.success(), "{command:?}: {output:?}");
    }

    // The cluster may have a password for the default user.
    assert_eq!(request(&empty, "AUTH word", 12), "-CLUSTERDOWN");
}

#[test]
fn node_does_not_refuse_a_valid_login_while_it_joins() {
    let data = TempDir::new().expect("a directory");
    let [peer, member, new_peer, new] = std::array::from_fn(|_| free_address());
    let first = data.path().join("first");
    let cluster = format!("1={peer},2={new_peer}");
    init(&peer, &member, &first);
    let node = Process::start(&serve("1", &format!("1={peer}"), &member, &first));
    assert_eq!(request_until_available(&member, "ACL SETUSER ann on >word", 5), "+OK\r\n");

    // One login is in each of its stages when the users arrive.
    kill_process(Pid::from_child(&node.0), Signal::STOP).expect("a child");
    let _joining = Process::start(&serve("2", &cluster, &new, &data.path().join("second")));
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(request_until_available(&new, "AUTH ann word", 5), "+OK\r\n"));
            std::thread::sleep(Duration::from_millis(400));
        }
        kill_process(Pid::from_child(&node.0), Signal::CONT).expect("a child");
    });
}

#[test]
fn lock_of_a_tenant_sends_no_command_of_an_administrator() {
    let data = TempDir::new().expect("a directory");
    let (_node, node) = start_alone(data.path(), None);
    assert_eq!(request_until_available(&node, "ACL SETUSER ann on >word ~* +@all -@admin", 5), "+OK\r\n");

    let mut lock = quorate(&["lock", "a", "--ttl", "1h", "--", "sleep", "3"]);
    lock.env("QUORATE_CONNECT", format!("redis://ann:word@{node},redis://ann:word@127.0.0.1:1"));
    assert!(lock.output().expect("it runs").status.success());
    assert_eq!(request(&node, "ACL LOG", 4), "*0\r\n");
}

#[test]
fn output_as_json_is_one_value() {
    let data = TempDir::new().expect("a directory");
    let (node, address) = start_alone(&data.path().join("node"), None);
    assert_eq!(request_until_available(&address, "SET color red", 5), "+OK\r\n");
    let print = |line: &str, format| {
        let mut command = quorate(&Vec::from_iter(line.split(' ').chain(["-o", format])));
        let output = command.current_dir(&data).env("QUORATE_CONNECT", &address).output().expect("it runs");
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    let check = |line: &str| assert!(serde_json::from_str::<Value>(&print(line, "json")).is_ok(), "{line}");

    assert_eq!(print("export", "table").split_whitespace().collect::<String>(), "dbkeyvalue0colorred");
    let transfer = format!("members transfer {address}");
    for line in ["export", "import", "upgrade", &transfer, "backup file", "backup inspect file"] {
        check(line);
    }
    check(&format!("join {address} --data joined"));

    drop(node);
    check("recover --from node --data recovered --accept-data-loss");
    for line in ["restore file --data restored", "init --data new", "certificates issue a b"] {
        check(line);
    }
}

#[test]
fn spare_keeps_its_id_without_its_settings_and_makes_a_backup() {
    let data = TempDir::new().expect("a directory");
    let [peer, client, spare_peer, spare] = std::array::from_fn(|_| free_address());
    let [first, second, file] = ["1", "2", "backup"].map(|name| data.path().join(name));
    init(&peer, &client, &first);
    let _node = Process::start(&serve("1", &format!("1={peer}"), &client, &first));
    wait_for_status(&client, 1);
    let directory = second.to_str().expect("a plain name");
    let join = ["serve", "--join", &client, "--spare", "--peer-address", &spare_peer];
    let join = [&join[..], &["--listen", &spare, "--data", directory]].concat();
    let joined = Process::start(&join);
    wait_for_status(&client, 2);
    drop(joined);
    std::fs::remove_file(second.join("node.json")).expect("it is there");
    let _joined_again = Process::start(&join);
    wait_for_status(&client, 2);

    let made = run(&["backup", file.to_str().expect("a plain name"), "--connect", &spare]);
    assert!(made.status.success(), "{made:?}");
}

#[test]
fn single_listed_node_does_not_bootstrap_until_it_is_initialized() {
    let data = TempDir::new().expect("a directory");
    let (peer, client) = (free_address(), free_address());
    let cluster = format!("1={peer}");
    let arguments = serve("1", &cluster, &client, data.path());
    let _node = Process::start(&arguments);
    let started = Instant::now();
    while !run_failing(&["status", "--connect", &client]).contains("`quorate init") {
        assert!(started.elapsed() < TIMEOUT, "the status does not name the command");
    }

    let reply = request(&client, "SET a b", 167);
    assert!(reply.contains("`quorate init`"), "{reply}");
    for command in ["lock a --wait 1h -- true", "elect a --value b -- true", "watch a", "locks"] {
        let mut command = quorate(&Vec::from_iter(command.split(' ')));
        let mut waiting = Process(command.env("QUORATE_CONNECT", &client).spawn().expect("it runs"));
        let mut said = BufReader::new(waiting.0.stderr.take().expect("piped")).lines();
        let hint = said.next().expect("a line").expect("text");
        assert!(hint.contains(&format!("run `quorate init --connect {client}`")), "{hint}");
    }

    assert!(run_failing(&["init"]).contains("--data <DIR>"));
    assert!(run(&["init", "--connect", &client]).status.success());
    wait_for_status(&client, 1);
    assert!(run_failing(&["init", "--connect", &client]).contains("nothing was changed"));
}

#[test]
fn member_of_one_cluster_does_not_join_another() {
    let data = TempDir::new().expect("a directory");
    let [peer, client, other_peer, other_client] = std::array::from_fn(|_| free_address());
    let [ours, other] = ["ours", "other"].map(|name| data.path().join(name).display().to_string());
    init(&peer, &client, Path::new(&ours));
    init(&other_peer, &other_client, Path::new(&other));
    let unanswered = run_failing(&["serve", "--join", &other_client, "--data", &ours]);
    assert!(unanswered.contains("has a new cluster, and no contact"), "{unanswered}");

    let mut own = Process::start(&["serve", "--data", &ours]);
    wait_for_status(&client, 1);
    assert!(own.terminate());
    let _other = Process::start(&["serve", "--data", &other]);
    wait_for_status(&other_client, 1);
    // A busy machine may not answer the check in time. Then the node starts in its own cluster.
    let join = ["serve", "--join", &other_client, "--data", &ours];
    let refused = (0..60).find_map(|_| {
        let mut node = Process(quorate(&join).spawn().expect("it runs"));
        let started = BufReader::new(node.0.stdout.take().expect("piped")).lines().next();
        started
            .is_none()
            .then(|| std::io::read_to_string(node.0.stderr.take().expect("piped")).expect("text"))
    });
    assert!(refused.as_ref().is_some_and(|said| said.contains("start without --join")), "{refused:?}");
    let _ours = Process::start(&["serve", "--data", &ours]);
    wait_for_status(&client, 1);
}

#[test]
fn interrupted_backup_leaves_no_file() {
    let data = TempDir::new().expect("a directory");
    // It accepts connections, and never replies.
    let node = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = node.local_addr().expect("an address").to_string();
    let file = data.path().join("backup");
    let arguments = ["backup", file.to_str().expect("a plain name"), "--connect", &address];
    let mut backup = Process(quorate(&arguments).spawn().expect("it runs"));
    let count_files = || data.path().read_dir().expect("a directory").count();
    let start = Instant::now();
    while count_files() == 0 {
        assert!(start.elapsed() < TIMEOUT, "no file is written");
    }
    assert!(!backup.terminate(), "exit status after SIGTERM");
    assert_eq!(count_files(), 0);
}

/// Runs a command against a fake node, which answers one request after a delay. Returns the exit status and
/// all output.
fn run_with_answer(arguments: &[&str], delay: Duration, answer: &str) -> (Option<i32>, String) {
    let node = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = node.local_addr().expect("an address").to_string();
    let command = quorate(arguments).args(["--connect", &address]).spawn().expect("it runs");

    let (mut client, _) = node.accept().expect("it connects");
    assert!(client.read(&mut [0; 1024]).expect("it greets") > 0);
    client.write_all(b"+PONG\r\n").expect("it listens");
    assert!(client.read(&mut [0; 1024]).expect("it asks") > 0);
    std::thread::sleep(delay);
    client.write_all(answer.as_bytes()).expect("it listens");

    let Output { status, stdout, stderr } = command.wait_with_output().expect("it ends");
    (status.code(), String::from_utf8([stdout, stderr].concat()).expect("text"))
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn change_has_its_own_timeout_and_reports_failure() {
    for (answer, code, says) in [
        (":2\r\n", 0, "job: taken from its holders\n"),
        (":0\r\n", 4, "no session holds the lock job"),
        ("-CLUSTERDOWN so it is\r\n", 1, "CLUSTERDOWN so it is"),
    ] {
        // Longer than the timeout of other requests.
        let (status, said) = run_with_answer(&["locks", "break", "job"], Duration::from_secs(3), answer);
        assert_eq!(status, Some(code), "{said}");
        assert!(said.contains(says), "{said}");
    }
}

#[test]
fn status_refuses_a_report_that_lacks_its_log() {
    for (field, code, says) in [("log", 3, "no leader"), ("groups", 1, "missing field `log`")] {
        let report = json!({ field: null, "refuses_data": false, "problems": [] });
        let member = json!({ "id": 1, "peer_address": "a:1", "version": 1, "report": report });
        let verdict = json!({ "health": "unavailable", "reasons": ["no leader"] });
        let cluster =
            json!({ "cluster": 7, "node": 1, "version": 1, "members": [member], "verdict": verdict });
        let cluster = cluster.to_string();
        let answer = format!("${}\r\n{cluster}\r\n", cluster.len());

        let (status, said) = run_with_answer(&["status"], Duration::ZERO, &answer);
        assert_eq!(status, Some(code), "{said}");
        assert!(said.contains(says), "{said}");
    }
}

#[test]
fn saga_of_an_old_cluster_is_listed_until_it_is_decided() {
    let root = TempDir::new().expect("a directory");
    let path = |name: &str| root.path().join(name).to_str().expect("a plain name").to_owned();
    let [peer, address] = [(); 2].map(|()| free_address());
    let start = |origin: &[&str]| {
        let data = path(origin[0]);
        let made = run(&[origin, &["--peer-address", &peer, "--listen", &address, "--data", &data]].concat());
        assert!(made.status.success(), "{made:?}");

        let node = Process::start(&["serve", "--data", &data]);
        assert_eq!(request_until_available(&address, "SAGA.START trip STEP seats 2", 5), "+OK\r\n");
        node
    };
    let operate = |words: &[&str]| run(&[words, &["--connect", &address]].concat());

    let old = start(&["init"]);
    assert!(operate(&["backup", &path("backup")]).status.success());
    drop(old);

    for origin in
        [&["restore", &path("backup")][..], &["recover", "--from", &path("init"), "--accept-data-loss"]]
    {
        let _new = start(origin);
        let listed = String::from_utf8(operate(&["transactions"]).stdout).expect("text");
        assert!(listed.contains("saga:trip"), "{listed}");
        let status = wait_for_status(&address, 1).to_string();
        assert!(status.contains("sagas wait for an operator"), "{status}");

        assert_eq!(operate(&["transactions", "force", "saga:trip", "commit"]).status.code(), Some(0));
        assert_eq!(operate(&["transactions", "force", "saga:trip", "abort"]).status.code(), Some(4));
        assert_eq!(operate(&["transactions"]).status.code(), Some(0));
    }
}

#[test]
fn dev_cluster_reports_status_and_stops_on_sigterm() {
    let data = TempDir::new().expect("a directory");
    let (address, data) = (free_address(), data.path().to_str().expect("a plain name"));
    let (_, port) = address.rsplit_once(':').expect("a port");
    let mut dev = Process::start(&["dev", "--nodes", "1", "--port", port, "--data", data]);
    let status = wait_for_status(&address, 1);
    let node = &status["nodes"][0];
    let log = &node["log"];
    assert_eq!((&log["leader"], &log["role"]), (&Value::from(1), &Value::from("leader")), "{status}");
    assert_eq!(node["address"], Value::from(address.as_str()), "{status}");
    assert!(log["term"].is_u64() && log["commit"].is_u64() && log["applied"].is_u64(), "{status}");
    let table = String::from_utf8(run(&["status", "--connect", &address]).stdout).expect("text");
    assert!(table.starts_with("node  role          term"), "{table}");
    let said = run_failing(&["transactions", "force", "n1.17", "abort", "--connect", &address]);
    assert!(said.contains("this is a lock server"), "{said}");

    let directory = Path::new(data).join("node-1");
    let (peer, client) = (self::free_address(), self::free_address());
    let in_use = run_failing(&serve("1", &format!("1={peer}"), &client, &directory));
    assert!(in_use.contains("is in use by another process"), "{in_use}");
    let taken = run_failing(&["dev", "--nodes", "1", "--port", port, "--data", data]);
    assert!(taken.contains(&format!("cannot listen on {address}")), "{taken}");
    assert!(dev.terminate(), "exit status after SIGTERM");
    let more = run_failing(&["dev", "--nodes", "2", "--port", port, "--data", data]);
    assert!(more.contains("start with --nodes 1,"), "{more}");
}

#[test]
fn plan_measures_a_disk_and_tells_by_its_status_if_a_load_can_be_served() {
    let data = TempDir::new().expect("a directory");
    let directory = data.path().to_str().expect("a plain name");
    let load = ["plan", "--rate", "1000", "--writes", "1", "--measure", directory, "-o", "json", "--p99"];
    for (p99, met, status) in [("1h", true, 0), ("1us", false, 3)] {
        let output = run(&[&load[..], &[p99]].concat());
        let plan: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!((&plan["met"], output.status.code()), (&Value::from(met), Some(status)), "{plan}");
        assert!(plan["p99"]["disk"].as_f64().is_some_and(|seconds| seconds > 0.0), "{plan}");
    }
    assert_eq!(data.path().read_dir().expect("a directory").count(), 0, "no file is left");
}

#[test]
fn command_whose_output_nobody_reads_ends_quietly() {
    let (reader, output) = std::io::pipe().expect("a pipe");
    drop(reader);
    let plan = ["plan", "--rate", "1000", "--writes", "1", "--p99", "1h"];
    let ended = quorate(&plan).stdout(output).output().expect("it runs");
    assert_eq!((ended.status.code(), &*String::from_utf8_lossy(&ended.stderr)), (Some(0), ""));
}

#[test]
fn unsafe_or_invalid_arguments_are_refused() {
    let data = TempDir::new().expect("a directory");
    let loopback = free_address();
    let own = format!("1={loopback}");
    let other_program = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = other_program.local_addr().expect("an address").to_string();
    for (arguments, reason) in [
        (serve("1", &own, &taken, data.path()), "has this port, or choose another --listen"),
        (serve("1", &format!("1={taken}"), &loopback, data.path()), "or choose another peer address"),
        (vec!["watch", "a", "--connect", &loopback], "start the cluster, or pass its client addresses"),
        (serve("2", &own, "127.0.0.1:7411", data.path()), "--id 2 is not listed in --cluster"),
        (
            serve("1", &own, "0.0.0.0:7411", data.path()),
            "cannot listen on 0.0.0.0:7411: others can reach this node there, and it has no certificates",
        ),
        (
            serve("1", "1=0.0.0.0:7500", "127.0.0.1:7411", data.path()),
            "other nodes cannot reach '0.0.0.0:7500'",
        ),
        (serve("1", "1=a,2=b", "127.0.0.1:7411", data.path()), "'a' is not an address"),
        (vec!["status", "--connect", &loopback], "no node answers; start it, or name another one"),
        (
            vec!["join", "192.0.2.1:7411", "--data", data.path().to_str().expect("a plain name")],
            "cannot reach this one at 127.0.0.1:7511; add --peer-address",
        ),
        (vec!["init", "--connect", "127.0.0.1:1,127.0.0.1:2"], "acts on one particular node"),
        (
            vec!["transactions", "force", "n1.17", "abort", "--here", "--connect", "127.0.0.1:1,127.0.0.1:2"],
            "acts on one particular node",
        ),
        (vec!["locks", "a", "break", "b", "--connect", &loopback], "leave out the prefix"),
        (vec!["dev", "--nodes", "0"], "invalid value '0'"),
        (vec!["transactions", "force", "17", "abort"], "'17' is not of the form n1.17"),
        (vec!["transactions", "--connect", &loopback], "no node answers; start it, or name another one"),
    ] {
        let said = run_failing(&arguments);
        assert!(said.contains(reason), "{arguments:?}: {said}");
    }
}

#[test]
fn certificate_that_cannot_be_reached_is_not_skipped() {
    let directory = TempDir::new().expect("a directory");
    let path = directory.path().to_str().expect("text");
    assert!(run(&["certificates", "issue", "one", "--dir", path]).status.success());
    let read_key = || std::fs::read(directory.path().join("ca.key")).expect("it was created");
    let key = read_key();

    std::os::unix::fs::symlink("two", directory.path().join("two")).expect("it is new");
    for command in ["issue", "add-ca", "remove-old-ca"] {
        let error = run_failing(&["certificates", command, "--dir", path]);
        assert!(error.contains(&format!("cannot access {path}/two")), "{error}");
    }
    assert_eq!(read_key(), key);
}
