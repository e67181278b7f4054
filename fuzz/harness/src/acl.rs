//! Fuzzes the rules of users: the arguments of `ACL SETUSER`, and the list as it is stored. The rules that `ACL LIST` shows
//! make the same user again.

use crate::Tape;
use quorate_kv::keyspace::{Blob, Command, Condition, Expiry, WriteOperation};
use quorate_server::{MemoryStore, Server, Store};
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// Maximum number of rules in a request.
const MAX_RULES: usize = 12;
/// Hash of a password. No rule begins with `>` or `<`: a password takes milliseconds on purpose.
const HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHQxMjM0NTY$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
/// `HASH` stands for the hash.
const RULES: &str = "on off nopass resetpass #HASH !HASH reset resetkeys resetchannels allkeys allcommands \
                     ~* ~a ~b* %R~* %R~a %W~* %W~a %RW~b* %X~a &* &a +@all -@all +@read -@read -@dangerous \
                     +get -get +config -config +config|get -config|get +none";

thread_local! {
    static RUNTIME: Runtime =
        Builder::new_current_thread().enable_time().build().expect("a runtime without threads");
}

/// The first byte selects whether a list is stored before.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let store = Arc::new(MemoryStore::default());
    let server = Server::new(Arc::clone(&store));
    if tape.flag() {
        let list = match tape.flag() {
            true => tape.length_prefixed_bytes().to_vec(),
            false => format!(r#"{{"ann":"{}"}}"#, rules(&mut tape).join(" ")).into_bytes(),
        };
        store_list(&store, list);
    }
    let rules = rules(&mut tape);
    let arguments = rules.iter().map(String::as_str);
    let reply = request(&server, ["ACL", "SETUSER", "ann"].into_iter().chain(arguments).chain(["on"]));
    if reply != "+OK\r\n" {
        assert!(reply.starts_with('-'), "{rules:?}: {reply}");
        return;
    }
    let shown = shown_rules(&server, "ann");
    assert!(shown.starts_with("on "), "{rules:?} are stored in a form that is not valid: {shown}");
    let arguments = ["ACL", "SETUSER", "bob", "reset"].into_iter().chain(shown.split(' '));
    assert_eq!(request(&server, arguments), "+OK\r\n", "{rules:?} are shown as {shown}");
    assert_eq!(shown_rules(&server, "bob"), shown, "{rules:?}");
}

fn rules(tape: &mut Tape<'_>) -> Vec<String> {
    let known: Vec<_> = RULES.split(' ').collect();
    let rule = |tape: &mut Tape<'_>| match tape.byte() {
        250.. => String::from_utf8_lossy(tape.length_prefixed_bytes()).replace(['<', '>'], ""),
        number => known[usize::from(number) % known.len()].replace("HASH", HASH),
    };
    (0..tape.below(MAX_RULES)).map(|_| rule(tape)).collect()
}

/// The rules of a user in the reply to `ACL LIST`.
fn shown_rules(server: &Server<MemoryStore>, name: &str) -> String {
    let list = request(server, ["ACL", "LIST"]);
    let rules = list.split("\r\n").find_map(|line| line.strip_prefix(&format!("user {name} ")));
    rules.unwrap_or_else(|| panic!("{name} is not in {list}")).to_owned()
}

/// Sends a request on a connection of its own, and returns the reply.
fn request<'a>(server: &Server<MemoryStore>, parts: impl IntoIterator<Item = &'a str>) -> String {
    let parts: Vec<_> = parts.into_iter().map(|part| format!("${}\r\n{part}\r\n", part.len())).collect();
    let (request, mut reply) = (format!("*{}\r\n{}", parts.len(), parts.concat()), Vec::new());
    let (_stop, stopped) = watch::channel(false);
    let stream = tokio::io::join(request.as_bytes(), &mut reply);
    let served = RUNTIME.with(|runtime| runtime.block_on(server.serve_stream(stream, 1, stopped)));
    served.expect("this stream does not fail");
    String::from_utf8(reply).expect("all arguments are texts")
}

/// Writes the list of users as another node could have done.
fn store_list(store: &MemoryStore, list: Vec<u8>) {
    let key = Blob::from("quorate:users");
    let group = store.placement().group(&key);
    let (condition, expiry) = (Condition::Always, Expiry::Never);
    let set = WriteOperation::Set { key, value: list.into(), condition, expiry, return_previous: false };
    let written = async { store.command(group, Command::Write(set)).await?.await };
    RUNTIME.with(|runtime| runtime.block_on(written)).expect("a store in memory does not fail");
}
