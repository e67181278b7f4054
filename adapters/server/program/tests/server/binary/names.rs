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
    command.env("QUORATE_PASSWORD", "secret");
    command
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn node_is_reachable_under_its_name_or_says_why_not() {
    const TLS: &str = "--tls certificates/host.test";
    for (ip, tls, bound) in
        [("127.0.1.1", TLS, "0.0.0.0"), ("127.0.1.1", "", "127.0.1.1"), ("127.0.0.9", TLS, "127.0.0.9")]
    {
        let data = TempDir::new().expect("a directory");
        let issued = quorate(&["certificates", "issue", "host.test"]).current_dir(data.path()).output();
        assert!(issued.expect("it runs").status.success());
        let addresses = [(); 2].map(|()| free_address());
        let [peer, client] = addresses.each_ref().map(|address| address.replace("127.0.0.1", "host.test"));
        let serve =
            format!("serve --data node --cluster {peer} --peer-address {peer} --listen {client} {tls}");
        let mut node = Process::started(on_host(ip, data.path(), &serve));

        // Other hosts arrive at another address than the name has here.
        let is_reachable = bound == "0.0.0.0";
        for address in &addresses {
            assert_eq!(TcpStream::connect(address).is_ok(), is_reachable, "{ip} {tls}");
        }

        assert!(node.terminate());
        let log = std::io::read_to_string(node.0.stderr.take().expect("piped")).expect("text");
        for address in addresses.map(|address| address.replace("127.0.0.1", bound)) {
            let mut lines = log.lines().filter(|line| line.contains(&address));
            assert!(lines.clone().any(|line| line.contains("bound ")), "{address}: {log}");
            assert_eq!(lines.any(|line| line.contains("Q307")), !is_reachable, "{address}: {log}");
        }
    }
}
