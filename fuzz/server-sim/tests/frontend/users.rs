//! Logins, and the permissions of users.

use crate::support::TestClient;
use quorate_frontend::{Config, Frontend, Host, Job, Time};
use quorate_server_sim::Standalone;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

const NO_KEY: &str = "NOPERM No permissions to access a key";

fn no_command(name: &str) -> String {
    format!("NOPERM User ann has no permissions to run the '{name}' command")
}

/// A server with the user `ann`, and an administrator.
fn serve_ann(rules: &str) -> (Standalone, TestClient) {
    let server = Standalone::start();
    let mut admin = TestClient::connect(&server);
    assert_eq!(admin.request(&format!("ACL SETUSER ann on >secret {rules}")), "OK");
    (server, admin)
}

fn log_in(server: &Standalone) -> TestClient {
    let mut ann = TestClient::connect(server);
    assert_eq!(ann.request("AUTH ann secret"), "OK");
    ann
}

#[test]
fn transaction_has_no_effect_if_any_of_its_requests_is_refused() {
    let requests = ["SELECT 1", "WATCH guard", "MULTI", "SET a 1", "INCR b", "EXEC"];
    for rules in ["~* -select", "~* -watch", "~a ~b", "~* -multi", "~* -incr", "~* -exec"] {
        let (server, mut admin) = serve_ann(&format!("+@all {rules}"));
        let mut ann = log_in(&server);
        let replies = ann.pipeline(&requests);
        assert!(replies[5].starts_with("EXECABORT"), "{rules}: {replies:?}");
        admin.assert_replies(&[("EXISTS a b", "0"), ("SELECT 1", "OK"), ("EXISTS a b", "0")]);
        ann.assert_replies(&[("SET a 2", "OK")]);
    }
}

#[test]
fn transaction_takes_effect_once_its_keys_are_watched() {
    let (server, mut admin) = serve_ann("+@all ~a");
    let mut ann = log_in(&server);
    let transaction = |ann: &mut TestClient| ann.pipeline(&["MULTI", "SET a 1", "EXEC"]).remove(2);
    ann.assert_replies(&[("WATCH guard", NO_KEY), ("WATCH a", "OK")]);
    assert!(transaction(&mut ann).starts_with("EXECABORT"));
    ann.assert_replies(&[("WATCH guard", NO_KEY), ("UNWATCH", "OK")]);
    assert_eq!(transaction(&mut ann), "[OK]");
    ann.assert_replies(&[("WATCH guard", NO_KEY)]);
    admin.assert_replies(&[("ACL SETUSER ann ~guard", "OK")]);
    ann.assert_replies(&[("WATCH guard", "OK")]);
    assert_eq!(transaction(&mut ann), "[OK]");
}

#[test]
fn change_that_cannot_be_part_of_a_transaction_aborts_it() {
    let (_server, mut admin) = serve_ann("+@all");
    let publish = format!("PUBLISH {} message", "c".repeat(1025));
    for change in ["ACL DELUSER ann", "SCRIPT FLUSH", &publish] {
        let replies = admin.pipeline(&["MULTI", "SET a 1", change, "EXEC", "EXISTS a"]);
        assert!(replies[3].starts_with("EXECABORT") && replies[4] == "0", "{replies:?}");
    }
}

#[test]
fn keys_of_each_command_are_checked() {
    let (server, mut admin) = serve_ann("~ann:* %R~shared +@all -@admin -del");
    admin.assert_replies(&[("SET shared 1", "OK"), ("SET other 2", "OK")]);
    let mut ann = log_in(&server);
    let session = ann.request("LOCK.OPEN 7 60000");
    ann.assert_replies(&[
        ("SET ann:1 x", "OK"),
        ("GET shared", "\"1\""),
        ("SET shared x", NO_KEY),
        ("GETSET shared x", NO_KEY),
        ("INCR shared", NO_KEY),
        ("GET other", NO_KEY),
        ("MGET ann:1 other", NO_KEY),
        ("MSET ann:1 x other x", NO_KEY),
        ("EXISTS other", NO_KEY),
        ("FENCE other x", NO_KEY),
        ("WATCH other", NO_KEY),
        ("APPEND other x", NO_KEY),
        ("APPEND ann:1 y", "2"),
        ("FLUSHDB", NO_KEY),
        ("RPUSH other x", NO_KEY),
        ("LPUSH ann:list x", "1"),
        ("LMOVE ann:list other LEFT LEFT", NO_KEY),
        ("PUBLISH news x", "NOPERM No permissions to access a channel"),
        ("SUBSCRIBE news", "NOPERM No permissions to access a channel"),
        ("KEYS *d", "[\"shared\"]"),
        ("KEYS other", "[]"),
        ("SAGA.START saga STEP ann:queue x", NO_KEY),
        ("SAGA.START ann:saga STEP queue x", NO_KEY),
        ("SAGA.START ann:saga STEP ann:queue x", "OK"),
        ("SAGA.CLAIM queue ann 1000", NO_KEY),
        ("DEL ann:1", &no_command("del")),
        ("ACL LIST", &no_command("acl")),
        ("QUORATE.REMOVE 1", &no_command("quorate.remove")),
    ]);
    assert!(ann.request(&format!("LOCK.ACQUIRE {session} ann:job 0")).parse::<u64>().is_ok());
    assert_eq!(ann.request(&format!("LOCK.ACQUIRE {session} job 0")), NO_KEY);
    assert_eq!(ann.request(&format!("LOCK.CANCEL {session} job")), NO_KEY);
    // The numbers of sessions can be guessed.
    let other = admin.request("LOCK.OPEN 7 60000");
    for request in [
        format!("LOCK.RENEW {other}"),
        format!("LOCK.CLOSE {other}"),
        format!("LOCK.ACQUIRE {other} ann:job 0"),
    ] {
        assert!(ann.request(&request).starts_with("NOSESSION "), "{request}");
    }
    admin.assert_replies(&[(&format!("LOCK.RENEW {other}"), "OK"), (&format!("LOCK.RENEW {session}"), "OK")]);
    ann.assert_replies(&[(&format!("LOCK.RENEW {session}"), "OK"), (&format!("LOCK.CLOSE {session}"), "OK")]);
    assert!(ann.request("SCAN 0 COUNT 1000").matches("ann:1").count() == 1);
    assert!(!ann.request("SCAN 0 COUNT 1000").contains("other"));
}

#[test]
fn commands_about_all_keys_need_the_permission_for_all() {
    for keys in ["~ann:*", "%R~*", "%W~* ~ann:*"] {
        let (server, _admin) = serve_ann(&format!("{keys} +@all"));
        let mut ann = log_in(&server);
        for request in ["QUORATE.BACKUP", "FLUSHALL", "FLUSHDB"] {
            assert_eq!(ann.request(request), NO_KEY, "{keys}: {request}");
        }
    }
}

#[test]
fn commands_in_scripts_and_transactions_are_checked() {
    let (server, mut admin) = serve_ann("~ann:* +@read +set +@scripting +@transaction");
    assert_eq!(admin.request("SET other 1"), "OK");
    let mut ann = log_in(&server);
    for (script, key, reply) in [
        ("return redis.call('GET', 'other')", "ann:1", NO_KEY.to_owned()),
        ("return redis.call('GET', KEYS[1])", "other", NO_KEY.to_owned()),
        ("return redis.call('DEL', KEYS[1])", "ann:1", no_command("del")),
        ("return redis.call('DELEX', KEYS[1])", "ann:1", no_command("delex")),
        ("return redis.call('SET', KEYS[1], '1')", "ann:1", "OK".to_owned()),
        // One operation replaces this script of lock libraries.
        (
            "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else \
             return 0 end",
            "ann:1",
            no_command("del"),
        ),
    ] {
        ann.send_parts(&["EVAL", script, "1", key, "1"]);
        assert_eq!(ann.next_reply(), reply, "{script}");
    }
    ann.assert_replies(&[
        ("MULTI", "OK"),
        ("SET ann:1 2", "QUEUED"),
        ("GET other", NO_KEY),
        ("EXEC", "EXECABORT Transaction discarded because of previous errors."),
        ("GET ann:1", "\"1\""),
    ]);
    let log = admin.request("ACL LOG 1");
    assert!(
        log.contains("\"reason\" \"key\" \"context\" \"multi\" \"object\" \"other\" \"username\" \"ann\""),
        "{log}"
    );
}

#[test]
fn refused_command_that_consists_of_others_changes_nothing() {
    let (server, mut admin) = serve_ann("%R~{t}src ~{t}dst +@all");
    admin.assert_replies(&[
        ("SET {t}src new", "OK"),
        ("SET {t}dst old", "OK"),
        ("RENAME {t}src {t}dst", "OK"),
        ("SET {t}src newer", "OK"),
    ]);
    let mut ann = log_in(&server);
    ann.assert_replies(&[("RENAME {t}src {t}dst", NO_KEY), ("GET {t}dst", "\"new\"")]);
    admin.assert_replies(&[("DEL {t}src {t}dst", "2"), ("RPUSH {t}src 1", "1")]);
    ann.assert_replies(&[("RPOPLPUSH {t}src {t}dst", NO_KEY), ("EXISTS {t}dst", "0")]);
}

#[test]
fn user_who_only_writes_cannot_compare_values() {
    let (server, mut admin) = serve_ann("%W~k +@all");
    assert_eq!(admin.request("SET k secret PX 60000"), "OK");
    let mut ann = log_in(&server);
    // With these scripts, redis-py releases and extends a lock.
    for digest in ["c3f8721cbb97f72bc19e972846bd7aaf91901658", "1cac51482acf5858da00f6d685d68f886cd6b6b2"] {
        assert_eq!(ann.request(&format!("EVALSHA {digest} 1 k guess 1000")), NO_KEY);
    }
}

#[test]
fn user_who_only_writes_cannot_read_scores() {
    let (server, mut admin) = serve_ann("%W~scores +@all");
    assert_eq!(admin.request("ZADD scores 5 bob"), "1");
    log_in(&server).assert_replies(&[("ZADD scores XX INCR 0 bob", NO_KEY), ("ZADD scores 1 incr", "1")]);
}

#[test]
fn pattern_allows_no_keys_of_other_databases() {
    let (server, mut admin) = serve_ann("~*:* +@all");
    admin.assert_replies(&[("SELECT 1", "OK"), ("SET secret x", "OK"), ("SET ann:1 y", "OK")]);
    let mut ann = log_in(&server);
    ann.assert_replies(&[("GET quorate:db1:secret", NO_KEY), ("SELECT 1", "OK")]);
    ann.assert_replies(&[("GET secret", NO_KEY), ("GET ann:1", "\"y\"")]);
}

#[test]
fn withdrawn_right_holds_for_open_connections() {
    let (server, mut admin) = serve_ann("~* +@all");
    let (mut ann, mut waiting) = (log_in(&server), log_in(&server));
    ann.assert_replies(&[("MULTI", "OK"), ("SET x 1", "QUEUED")]);
    let [holder, waiter] = [1, 2].map(|client| format!("LOCK.OPEN {client} 60000"));
    let (holder, waiter) = (admin.request(&holder), admin.request(&waiter));
    admin.request(&format!("LOCK.ACQUIRE {holder} job 0"));
    waiting.send_words(&format!("LOCK.ACQUIRE {waiter} job"));
    assert_eq!(admin.request("ACL SETUSER ann -set"), "OK");
    assert_eq!(waiting.next_reply(), "closed", "its permissions to the lock may be withdrawn");
    assert_eq!(ann.request("EXEC"), "EXECABORT Transaction discarded because of previous errors.");
    ann.assert_replies(&[("SET x 1", &no_command("set")), ("GET x", "nil")]);
    assert_eq!(admin.request("ACL DELUSER ann nobody"), "1");
    assert_eq!(ann.next_reply(), "closed");
}

#[test]
fn wrong_password_is_refused_after_a_pause_and_logged() {
    let (server, mut admin) = serve_ann("+@all");
    let mut guest = TestClient::connect(&server);
    for login in ["AUTH ann wrong", "AUTH nobody secret", "HELLO 3 AUTH ann wrong"] {
        let started = server.now();
        assert!(guest.request(login).starts_with("WRONGPASS "), "{login}");
        assert!(server.now().since(started) >= Duration::from_secs(1), "{login}");
    }
    let log = admin.request("ACL LOG");
    assert!(log.contains("\"count\" 2 \"reason\" \"auth\"") && !log.contains("wrong"), "{log}");
    admin.assert_replies(&[("ACL LOG RESET", "OK"), ("ACL LOG", "[]")]);
    // The node remembers that this password was correct.
    for change in ["<secret >other", "off"] {
        log_in(&server);
        assert_eq!(admin.request(&format!("ACL SETUSER ann {change}")), "OK");
        assert!(guest.request("AUTH ann secret").starts_with("WRONGPASS "), "{change}");
        assert_eq!(admin.request("ACL SETUSER ann >secret"), "OK");
    }
}

#[test]
fn clients_with_an_old_password_do_not_lock_out_others_at_their_address() {
    let server = Standalone::start();
    let mut admin = TestClient::connect(&server);
    assert_eq!(admin.request("ACL SETUSER ann on >secret +@all"), "OK");
    let mut outdated = Vec::new();
    for login in ["AUTH ann old", "AUTH deleted old"].repeat(10) {
        let mut client = TestClient::connect(&server);
        client.send_words(login);
        outdated.push(client);
    }
    let started = server.now();
    log_in(&server);
    assert!(server.now().since(started) < Duration::from_secs(8), "{:?}", server.now().since(started));
    for mut client in outdated {
        assert!(client.next_reply().starts_with("WRONGPASS "));
    }
}

#[test]
fn guesses_do_not_lock_out_the_password() {
    for (guessed, longest_millis) in [("ann", 1_000), ("nobody", 0)] {
        let (server, _admin) = serve_ann("+@all");
        log_in(&server);
        let mut guessers = Vec::from_iter((0..100).map(|_| TestClient::connect(&server)));
        for (number, guesser) in guessers.iter_mut().enumerate() {
            guesser.send_words(&format!("AUTH {guessed} guess-{number}"));
        }
        let started = server.now();
        log_in(&server);
        assert!(server.now().since(started) <= Duration::from_millis(longest_millis), "{guessed}");
    }
}

#[test]
fn client_without_a_login_can_only_log_in() {
    let (server, mut admin) = serve_ann("+@all");
    assert_eq!(admin.request("ACL SETUSER default >password"), "OK");
    let mut guest = TestClient::connect(&server);
    let refusal = "NOAUTH Authentication required. The commands of quorate read QUORATE_PASSWORD.";
    guest.assert_replies(&[("GET x", refusal), ("QUORATE.STATUS", refusal), ("RESET", "RESET")]);
    assert!(guest.request("HELLO 2").starts_with("NOAUTH HELLO must be called"));
    guest.assert_replies(&[("AUTH password", "OK"), ("ACL WHOAMI", "\"default\""), ("GET x", "nil")]);
    let mut flooding = TestClient::connect(&server);
    flooding.send_bytes(format!("*2\r\n$4\r\nAUTH\r\n$1000000\r\n{}", "x".repeat(20_000)).as_bytes());
    assert!(flooding.next_reply().starts_with("NOAUTH "));
    assert_eq!(flooding.next_reply(), "closed");
    // The administrator was logged in before.
    assert_eq!(admin.request("GET x"), "nil");
}

#[test]
fn hashes_of_passwords_are_shown_to_administrators_only_by_acl() {
    let (_server, mut admin) = serve_ann("~ann:* &news +@read -keys");
    let user = admin.request("ACL GETUSER ann");
    assert!(user.starts_with("[\"flags\" [\"on\"] \"passwords\" [\"$argon2id$"), "{user}");
    assert!(
        user.contains("\"commands\" \"-@all +@read -keys\" \"keys\" \"~ann:*\" \"channels\" \"&news\""),
        "{user}"
    );
    assert!(admin.request("INFO").contains("db0:keys=0"));
    admin.assert_replies(&[
        ("ACL USERS", "[\"ann\" \"default\"]"),
        ("ACL GETUSER nobody", "nil"),
        ("ACL DELUSER default", "ERR The 'default' user cannot be removed"),
        (
            "ACL SETUSER ann <wrong",
            "ERR Error in ACL SETUSER modifier '!': The password you are trying to remove from the user \
             does not exist",
        ),
        (
            "ACL SETUSER ann +@none",
            "ERR Error in ACL SETUSER modifier '+@none': Unknown command or category name in ACL",
        ),
        ("ACL SETUSER ann <secret", "OK"),
    ]);
    assert!(admin.request("ACL LIST").contains("\"user ann on ~ann:* &news -@all +@read -keys\""));
    assert!(admin.request("ACL CAT transaction").contains("\"exec\""));
    let passwords = [admin.request("ACL GENPASS"), admin.request("ACL GENPASS")];
    assert!(passwords[0] != passwords[1] && passwords[0].len() == 64 + 2, "{passwords:?}");
    assert_eq!(admin.request("ACL GENPASS 5").len(), 2 + 2);
}

#[test]
fn rules_may_forbid_commands_that_do_not_exist() {
    let (server, _) = serve_ann("+@all ~* -debug -shutdown -@geo");
    log_in(&server).assert_replies(&[("GET k", "nil")]);
}

#[test]
fn subscriber_stays_when_its_user_gains_a_permission() {
    let (server, mut admin) = serve_ann("+@all &news");
    let mut ann = log_in(&server);
    ann.request("SUBSCRIBE news");
    admin.assert_replies(&[("ACL SETUSER ann &sport ~*", "OK"), ("PUBLISH news a", "1")]);
    assert_eq!(ann.next_reply(), "[\"message\" \"news\" \"a\"]");
    admin.assert_replies(&[("ACL SETUSER ann resetchannels", "OK")]);
    assert_eq!(ann.next_reply(), "closed");
}

struct WithoutMachine;

impl Host for WithoutMachine {
    fn wake(&self) {}

    fn run(&self, _: Job) {}
}

/// Otherwise the commands of the transaction would run one by one once the node has its majority again.
#[test]
fn transaction_begins_on_a_node_that_does_not_know_the_users() {
    let (frontend, mut time) =
        (Frontend::new(Arc::new(WithoutMachine), Config::default(), &[0; 32]), Time::default());
    let (mut connection, mut context) =
        (frontend.connect(time, None, None), Context::from_waker(Waker::noop()));
    assert!(connection.poll(time, &mut context).is_pending());
    connection.input().expect("it has capacity").extend(b"MULTI\r\n");
    connection.on_received(time.now);
    for _ in 0..20 {
        assert!(connection.poll(time, &mut context).is_pending());
        time.now = time.now.after(std::time::Duration::from_secs(1));
    }
    assert_eq!(connection.output(), b"+OK\r\n");
}

#[test]
fn node_that_does_not_know_the_users_shows_no_clients_or_settings() {
    let (frontend, time) =
        (Frontend::new(Arc::new(WithoutMachine), Config::default(), &[0; 32]), Time::default());
    for (request, is_served) in
        [("PING", true), ("CLIENT ID", true), ("CLIENT LIST", false), ("CONFIG GET databases", false)]
    {
        let (mut connection, mut context) =
            (frontend.connect(time, None, None), Context::from_waker(Waker::noop()));
        assert!(connection.poll(time, &mut context).is_pending());
        connection.input().expect("it has capacity").extend(format!("{request}\r\n").bytes());
        connection.on_received(time.now);
        assert!(connection.poll(time, &mut context).is_pending());
        assert_eq!(connection.output().first().is_some_and(|kind| *kind != b'-'), is_served, "{request}");
    }
}
