//! Names of hosts that lead to loopback, and names of sagas that are no text.

use super::*;

/// The command `line` in `directory`, on a host that resolves each name to `ip`.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn on_host(ip: &str, directory: &Path, line: &str) -> Command {
    const LIBRARY: &str = r#"
        #include <dlfcn.h>
        #include <stdlib.h>
        int getaddrinfo(const char *name, const char *port, const void *hints, void *found) {
            __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
            return next(getenv("IP"), port, hints, found);
        }"#;
    std::fs::write(directory.join("hosts.c"), LIBRARY).expect("there is space");
    let options = ["-D_GNU_SOURCE", "-shared", "-fPIC", "hosts.c", "-o", "hosts.so", "-ldl"];
    assert!(Command::new("cc").args(options).current_dir(directory).status().expect("a compiler").success());

    let mut command = quorate(&Vec::from_iter(line.split_whitespace()));
    command.current_dir(directory).env("LD_PRELOAD", directory.join("hosts.so")).env("IP", ip);
    command
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn node_is_reachable_under_its_name_or_says_why_not() {
    const TLS: &str = "--tls certificates/host.test";
    for (ip, tls, password, bound, remedy) in [
        ("127.0.1.1", TLS, "secret", "0.0.0.0", ""),
        ("127.0.1.1", "", "secret", "127.0.1.1", "while it has no certificates (--tls DIR)"),
        ("127.0.1.1", TLS, "", "127.0.1.1", "while it has no password (--password-file FILE)"),
        ("127.0.1.1", "", "", "127.0.1.1", "(--tls DIR) and no password"),
        ("127.0.0.9", TLS, "secret", "127.0.0.9", "to serve them, set --"),
    ] {
        let data = TempDir::new().expect("a directory");
        let issued = quorate(&["certificates", "issue", "host.test"]).current_dir(data.path()).output();
        assert!(issued.expect("it runs").status.success());
        let addresses = [(); 3].map(|()| free_address());
        let [peer, client, http] =
            addresses.each_ref().map(|address| address.replace("127.0.0.1", "host.test"));
        let serve = format!(
            "serve --data node --cluster {peer} --peer-address {peer} --listen {client} --http {http} {tls}"
        );
        let mut serve = on_host(ip, data.path(), &serve);
        serve.envs((!password.is_empty()).then_some(("QUORATE_PASSWORD", password)));
        let mut node = Process::started(serve);

        // Other hosts arrive at another address than the name has here.
        let is_reachable = bound == "0.0.0.0";
        for address in &addresses {
            assert_eq!(TcpStream::connect(address).is_ok(), is_reachable, "{ip} {tls}");
        }

        assert!(node.terminate());
        let log = std::io::read_to_string(node.0.stderr.take().expect("piped")).expect("text");
        assert!(log.contains(remedy), "{log}");
        for address in addresses.map(|address| address.replace("127.0.0.1", bound)) {
            let mut lines = log.lines().filter(|line| line.contains(&address));
            assert!(lines.clone().any(|line| line.contains("bound ")), "{address}: {log}");
            assert_eq!(lines.any(|line| line.contains("Q307")), !is_reachable, "{address}: {log}");
        }
    }
}

#[test]
fn saga_with_any_name_is_decided_by_its_listed_name() {
    let data = TempDir::new().expect("a directory");
    let [old, new, backup] =
        ["old", "new", "backup"].map(|name| data.path().join(name).display().to_string());
    let [peer, address] = [(); 2].map(|()| free_address());
    let operate = |words: &[&str]| run(&[words, &["--connect", &address]].concat());

    init(&peer, &address, Path::new(&old));
    let node = Process::start(&["serve", "--data", &old]);
    wait_for_status(&address, 1);
    let names = [&b"a\xff"[..], b"a\xfe", br"a\xff", br"a\b", b"a\n\0", "Zürich".as_bytes(), &[0x80; 32]];
    for name in names {
        let mut client = TcpStream::connect(&address).expect("it listens");
        let start = format!("*5\r\n$10\r\nSAGA.START\r\n${}\r\n", name.len());
        let end = b"\r\n$4\r\nSTEP\r\n$5\r\nseats\r\n$1\r\n2\r\nQUIT\r\n";
        client.write_all(&[start.as_bytes(), name, end].concat()).expect("it reads");
        assert_eq!(std::io::read_to_string(client).expect("replies"), "+OK\r\n+OK\r\n");
    }
    assert!(operate(&["backup", &backup]).status.success());
    drop(node);

    let restore = ["restore", &backup, "--peer-address", &peer, "--listen", &address, "--data", &new];
    assert!(run(&restore).status.success());
    let _node = Process::start(&["serve", "--data", &new]);
    wait_for_status(&address, 1);
    let listed = String::from_utf8(operate(&["transactions"]).stdout).expect("text");
    let listed = Vec::from_iter(listed.split_whitespace().filter(|word| word.starts_with("saga:")));
    assert_eq!(listed.len(), names.len());
    assert!(listed.contains(&"saga:Zürich") && listed.contains(&r"saga:a\b"), "{listed:?}");

    for name in listed {
        assert_eq!(operate(&["transactions", "force", name, "abort"]).status.code(), Some(0), "{name}");
    }
    assert_eq!(operate(&["transactions"]).status.code(), Some(0));
}
