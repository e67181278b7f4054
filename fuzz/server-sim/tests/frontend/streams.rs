//! Streams. The end-to-end tests compare all commands with Redis.

use crate::support::TestClient;
use quorate::cluster::Level;
use quorate_server_sim::Standalone;

#[test]
fn each_entry_goes_to_all_readers() {
    let server = Standalone::start();
    let [mut adding, mut waiting @ ..] = [(); 3].map(|()| TestClient::connect(&server));
    adding.assert_replies(&[("XADD jobs 1-0 task old", "\"1-0\"")]);
    waiting.iter_mut().for_each(|client| client.send_words("XREAD BLOCK 0 STREAMS jobs $"));
    adding.assert_replies(&[("XADD jobs 2-0 task a", "\"2-0\"")]);
    for mut client in waiting {
        assert_eq!(client.next_reply(), "[[\"jobs\" [[\"2-0\" [\"task\" \"a\"]]]]]");
    }
    assert_eq!(adding.request("XREAD BLOCK 10 STREAMS jobs 2"), "nil");
    assert!(adding.request("XREAD STREAMS jobs other 0 0").starts_with("ERR XREAD takes one stream"));
}

#[test]
fn streams_are_read_in_transactions_and_scripts() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.assert_replies(&[("SELECT 3", "OK"), ("XADD s 1-0 f v", "\"1-0\"")]);
    let entries = "[[\"s\" [[\"1-0\" [\"f\" \"v\"]]]]]";
    for read in ["XREAD STREAMS s 0", "EVAL return(redis.call('XREAD','STREAMS','s',0)) 0"] {
        let replies = client.pipeline(&["MULTI", "XREAD BLOCK 0 STREAMS s $", read, "XLEN s", "EXEC"]);
        assert_eq!(replies[4], format!("[nil {entries} 1]"));
    }
}

#[test]
fn option_of_xadd_may_follow_the_limit() {
    let server = Standalone::start();
    let mut client = TestClient::connect(&server);
    client.assert_replies(&[
        ("XADD s MAXLEN 1 NOMKSTREAM 1-0 f v", "nil"),
        ("XADD s 1-0 f v", "\"1-0\""),
        ("XADD s MAXLEN ~ 1 LIMIT 5 NOMKSTREAM 2-0 f v", "\"2-0\""),
        ("XADD s MAXLEN = 1 3-0 nomkstream v", "\"3-0\""),
        ("XRANGE s - +", "[[\"3-0\" [\"nomkstream\" \"v\"]]]"),
    ]);
}

#[test]
fn trimming_deletes_no_more_than_its_limit() {
    for level in [Level::FIRST, Level::LATEST] {
        let mut client = TestClient::connect(&Standalone::at_level(level));
        client.pipeline(&[1, 2, 3, 4, 5, 6, 7].map(|id| format!("XADD s {id} f v")));
        client.assert_replies(&[
            ("XTRIM s MINID ~ 2 LIMIT 2", "1"),
            ("XTRIM s MINID ~ 9 LIMIT 2", "2"),
            ("XADD s MAXLEN ~ 0 LIMIT 3 8 f v", "\"8-0\""),
            ("XLEN s", "2"),
            ("XTRIM s MAXLEN ~ 0 LIMIT 0", "2"),
            ("XADD none MAXLEN ~ 0 LIMIT 1 NOMKSTREAM 1 f v", "nil"),
        ]);
    }
}

#[test]
fn limit_holds_up_a_pipeline_only_at_the_first_level() {
    let steps = |level, request: &str| {
        let server = Standalone::at_level(level);
        let mut client = TestClient::connect(&server);
        client.pipeline(&[request; 100]);
        client.assert_replies(&[("XLEN s", "10")]);
        server.wake_ups()
    };
    let [limited, plain] = ["XADD s MAXLEN ~ 10 LIMIT 5 * f v", "XADD s MAXLEN ~ 10 * f v"];
    assert_eq!(steps(Level::LATEST, limited), steps(Level::LATEST, plain));
    // The first release cannot decode a capped command, so the node has to run a procedure.
    assert!(steps(Level::FIRST, limited) > steps(Level::FIRST, plain));
}

#[test]
fn entry_with_a_limit_wakes_a_reader() {
    let server = Standalone::start();
    let [mut adding, mut waiting] = [(); 2].map(|()| TestClient::connect(&server));
    waiting.send_words("XREAD BLOCK 0 STREAMS s $");
    adding.assert_replies(&[("XADD s MAXLEN ~ 1 LIMIT 1 1-0 f v", "\"1-0\"")]);
    assert!(waiting.next_reply().contains("1-0"));
}
