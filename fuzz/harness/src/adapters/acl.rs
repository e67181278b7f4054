//! Fuzzes the rules of users: the arguments of `ACL SETUSER`, and the list as it is stored. The rules that
//! `ACL LIST` shows make the same user again.

use crate::tape::Tape;
use quorate_kv::service::{Command, UserRecord};
use quorate_server_sim::Standalone;
use std::time::Duration;

/// Maximum number of rules in a request.
const MAX_RULES: usize = 12;
/// Hash of a password. No rule begins with `>` or `<`: a password takes milliseconds on purpose.
const HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHQxMjM0NTY$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
/// `HASH` stands for the hash.
const RULES: &str = "on off nopass resetpass #HASH !HASH reset resetkeys resetchannels allkeys allcommands \
                     ~* ~a ~b* %R~* %R~a %W~* %W~a %RW~b* %X~a &* &a +@all -@all +@read -@read -@dangerous \
                     +get -get +config -config +config|get -config|get +none";

/// The first byte selects whether a list is stored before.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let server = Standalone::start();
    let has_stored_list = tape.flag();
    if has_stored_list {
        let list = match tape.flag() {
            true => tape.length_prefixed_bytes().to_vec(),
            false => format!(r#"{{"ann":"{}"}}"#, rules(&mut tape).join(" ")).into_bytes(),
        };
        store_list(&server, list);
        // The node reads the list from time to time.
        server.advance(Duration::from_secs(2));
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
    let reply = request(&server, arguments);
    // A stored user keeps a rule for an unknown command, which a new user cannot get.
    if has_stored_list && reply.contains("Unknown command") {
        return;
    }
    assert_eq!(reply, "+OK\r\n", "{rules:?} are shown as {shown}");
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
fn shown_rules(server: &Standalone, name: &str) -> String {
    let list = request(server, ["ACL", "LIST"]);
    let rules = list.split("\r\n").find_map(|line| line.strip_prefix(&format!("user {name} ")));
    rules.unwrap_or_else(|| panic!("{name} is not in {list}")).to_owned()
}

/// Sends a request on a connection of its own, and returns the reply.
fn request<'a>(server: &Standalone, parts: impl IntoIterator<Item = &'a str>) -> String {
    let parts: Vec<_> = parts.into_iter().map(|part| format!("${}\r\n{part}\r\n", part.len())).collect();
    let socket = server.connect();
    socket.send(format!("*{}\r\n{}", parts.len(), parts.concat()).as_bytes());
    let reply = socket.receive();
    String::from_utf8(reply).expect("all arguments are texts")
}

/// Writes the list of users as another node could have done.
fn store_list(server: &Standalone, list: Vec<u8>) {
    server.submit(Command::SetUsers(UserRecord { revision: 1, list: Some(list.into()) }));
}
