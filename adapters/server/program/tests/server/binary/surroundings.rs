//! The binary beside other programs, which may be slow, gone, or not there yet.

use super::*;

/// Prepares a cluster of one node. Returns its directory, its address, and the command that starts it.
fn prepare() -> (TempDir, String, Command) {
    let (data, address) = (TempDir::new().expect("a directory"), free_address());
    init(&free_address(), &address, &data.path().join("node"));
    let serve = quorate(&["serve", "--data", &path(&data, "node")]);
    (data, address, serve)
}

fn path(data: &TempDir, name: &str) -> String {
    data.path().join(name).display().to_string()
}

#[test]
fn node_serves_although_nobody_reads_its_log() {
    let (_data, address, mut serve) = prepare();
    let closed = || std::io::pipe().expect("a pipe").1;
    let mut node = Process(serve.stdout(closed()).stderr(closed()).spawn().expect("it runs"));
    wait_for_status(&address, 1);
    assert!(node.terminate());
    let failed = quorate(&["status", "--connect", &address]).stderr(closed()).status();
    assert_eq!(failed.expect("it runs").code(), Some(1));
}

#[test]
fn lock_waits_for_a_key_as_its_help_says() {
    let (_data, address, serve) = prepare();
    let _node = Process::started(serve);
    wait_for_status(&address, 1);
    assert_eq!(request_until_available(&address, "SET backup mine", 5), "+OK\r\n");
    let lock = run(&["lock", "backup", "--wait", "0s", "--connect", &address, "--", "true"]);
    assert_eq!(lock.status.code(), Some(3));
    let help = String::from_utf8(run(&["lock", "--help"]).stdout).expect("text").replace('\n', " ");
    assert!(help.contains("waits while the key `backup` exists"), "{help}");
}

#[test]
fn backup_waits_for_a_cluster_that_starts() {
    let data = TempDir::new().expect("a directory");
    let (peers, clients): (Vec<_>, Vec<_>) = (0..3).map(|_| (free_address(), free_address())).unzip();
    let cluster = format!("1={},2={},3={}", peers[0], peers[1], peers[2]);
    let start = |at: usize, id| Process::start(&serve(id, &cluster, &clients[at], &data.path().join(id)));
    init(&peers[0], &clients[0], &data.path().join("1"));

    for file in ["first-start", "restart"] {
        let _first = start(0, "1");
        let backup = quorate(&["backup", &path(&data, file), "--connect", &clients[0]]).spawn();
        let _others = [start(1, "2"), start(2, "3")];
        let output = backup.and_then(Child::wait_with_output).expect("it runs");
        assert!(output.status.success(), "{file}: {output:?}");
        wait_for_status(&clients[0], 3);
    }
}

#[test]
fn restore_keeps_a_password_or_warns_that_there_is_none() {
    let (data, address, serve) = prepare();
    let [file, password, open, closed] =
        ["backup", "password", "open", "closed"].map(|name| path(&data, name));
    let node = Process::started(serve);
    assert!(run(&["backup", &file, "--connect", &address]).status.success());
    drop(node);
    let warned = run(&["restore", &file, "--data", &open]);
    assert!(String::from_utf8_lossy(&warned.stdout).contains("--password-file"), "{warned:?}");

    std::fs::write(&password, "secret").expect("there is space");
    let mut restore = quorate(&["restore", &file, "--data", &closed, "--password-file", &password]);
    restore.args(["--listen", &address, "--peer-address", &free_address()]);
    let restored = restore.output().expect("it runs");
    assert!(String::from_utf8_lossy(&restored.stdout).contains("NEW_DIR --password-file"), "{restored:?}");
    let _node = Process::start(&["serve", "--data", &closed]);
    assert_eq!(request_until_available(&address, "GET k", 7), "-NOAUTH");
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[ignore = "slow: .ci/deep runs it"]
fn commands_wait_for_a_slow_name_server() {
    const LIBRARY: &str = r#"
        #include <dlfcn.h>
        #include <unistd.h>
        int getaddrinfo(const char *name, const char *port, const void *hints, void *found) {
            __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
            sleep(5);
            return next("127.0.0.1", port, hints, found);
        }"#;
    let (data, address, serve) = prepare();
    let [source, library] = ["slow.c", "slow.so"].map(|name| path(&data, name));
    std::fs::write(&source, LIBRARY).expect("there is space");
    let options = ["-D_GNU_SOURCE", "-shared", "-fPIC", &source, "-o", &library, "-ldl"];
    assert!(Command::new("cc").args(options).status().expect("a C compiler").success());
    let _node = Process::started(serve);
    wait_for_status(&address, 1);
    let name = address.replace("127.0.0.1", "redis://node.test");
    let commands = [
        &["lock", "a", "--wait", "1m", "--connect", &name, "--", "true"][..],
        &["lock", "b", "--wait", "1m", "--on", &name, "--", "true"],
        &["members", "--connect", &name],
    ];
    for child in commands.map(|arguments| quorate(arguments).env("LD_PRELOAD", &library).spawn()) {
        let output = child.and_then(Child::wait_with_output).expect("it runs");
        assert!(output.status.success(), "{output:?}");
    }
}
