//! Clients that reach another cluster than the one of their session or claim, or a node that cannot serve.

use crate::support::TestClient;
use quorate::ClusterId;
use quorate_frontend::Config;
use quorate_server_sim::Standalone;

/// A client that holds a lock and a step, with its session, the token of the lock, and that of the step.
fn begin(cluster: u64) -> (TestClient, [String; 3]) {
    let server = Standalone::of_cluster(ClusterId::new(cluster), Config::default());
    let mut client = TestClient::connect(&server);
    let session = client.request("LOCK.OPEN 1 60000");
    let token = client.request(&format!("LOCK.ACQUIRE {session} job 0"));
    assert_eq!(client.request("SAGA.START trip STEP flights 2"), "OK");
    let claim = client.request("SAGA.TAKE trip worker 60000");
    let claim = claim.split(' ').nth(3).expect("a step").to_owned();
    (client, [session, token, claim])
}

#[test]
fn clusters_with_the_same_commands_refuse_each_others_numbers() {
    for ids in [[u64::MAX, 1 << 44], [1 << 44, 2 << 44]] {
        let [(mut ours, [session, token, claim]), (mut theirs, _)] = ids.map(begin);
        assert!(session.parse::<u64>().is_ok_and(|number| number < 1 << 53), "{session}");
        assert!(ours.request("LOCK.LIST").contains(&session));
        for request in [
            format!("LOCK.RENEW {session}"),
            format!("LOCK.ACQUIRE {session} other 0"),
            format!("LOCK.ACQUIREALL {session} 0 first second"),
            format!("LOCK.UPDATE {session} job {token} VALUE here"),
            format!("LOCK.CANCEL {session} job"),
            format!("LOCK.RELEASE {session} job {token}"),
            format!("LOCK.CLOSE {session}"),
            format!("SAGA.RENEW trip {claim} 60000"),
            format!("SAGA.DONE trip {claim}"),
        ] {
            assert!(theirs.request(&request).starts_with("WRONGCLUSTER "), "{request}");
            let reply = ours.request(&request);
            assert!(!reply.contains(" session ") && reply != "0", "{request}: {reply}");
        }
        assert!(ours.request(&format!("LOCK.RENEW {session}")).starts_with("NOSESSION "));
        assert!(theirs.request("LOCK.RENEW 12345").starts_with("NOSESSION "));
    }
}

#[test]
fn node_does_not_name_itself_while_its_disk_hangs() {
    let server = Standalone::start();
    let [mut client, mut writer] = [(); 2].map(|()| TestClient::connect(&server));
    let master = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";
    let serving = [("ROLE", r#"["master" 0 []]"#), (master, r#"["localhost" "6379"]"#)];
    assert_eq!(writer.request("SET key 1"), "OK");
    client.assert_replies(&serving);

    server.set_disk_hangs(true);
    for _ in 0..2 {
        assert!(writer.request("SET key 2").starts_with("CLUSTERDOWN "));
    }
    client.assert_replies(&[(master, "nil"), ("SENTINEL MASTERS", "[]")]);
    for request in ["ROLE", "CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "CLUSTER INFO"] {
        assert!(client.request(request).starts_with("CLUSTERDOWN this node knows no node"), "{request}");
    }
    assert!(client.request("INFO").contains("role:slave"));

    server.set_disk_hangs(false);
    client.assert_replies(&serving);
    assert!(client.request("INFO").contains("role:master"));
}
