//! A subscriber gets exactly the messages between the start and the end of its subscriptions.
//!
//! These scenarios run alone: a node that falls behind busy neighbors copies a snapshot, and misses messages.

use crate::stage::{Client, Played, Scenario};
use std::collections::BTreeSet;

const CHANNELS: [&str; 3] = ["$a", "$ab", "$b"];
/// The start of the command, the name, and the channels that it selects.
const SUBSCRIPTIONS: [(&str, &str, &[&str]); 6] = [
    ("", "$a", &["$a"]),
    ("", "$b", &["$b"]),
    ("p", "$*b", &["$ab", "$b"]),
    ("p", "$?", &["$a", "$b"]),
    ("p", "$a", &["$a"]),
    ("p", "$a*", &["$a", "$ab"]),
];

/// Publishes in any way, and compares the number of receivers with a pattern.
async fn publish(scenario: &Scenario, client: &Client, message: &str, count: &str) -> Played {
    let (requests, expected) = scenario.choose(&[
        (format!("PUBLISH {message}"), count.to_owned()),
        (
            format!("MULTI; MSET $x 1 $y 1; PUBLISH {message}; EXEC"),
            format!("OK; QUEUED; QUEUED; [OK {count}]"),
        ),
        (format!("EVAL \"return redis.call('publish', unpack(ARGV))\" 0 {message}"), count.to_owned()),
    ]);
    client.call(requests, expected).await.map(drop)
}

async fn subscriber(scenario: &Scenario) -> Played<Client> {
    scenario.user("$u", scenario.choose(&["~* &* +@all", "&* +@all -@admin"])).await
}

/// The publisher does not wait for the confirmation.
pub(super) async fn start(scenario: Scenario) -> Played {
    let client = subscriber(&scenario).await?;
    let publisher =
        if scenario.time_of_day().is_some() { scenario.connect() } else { scenario.connect_to(client.node) };
    // The clocks of two nodes drift apart.
    let skew = if publisher.node == client.node { 0 } else { 2 + scenario.now() / 200 };
    publish(&scenario, &publisher, "$a old", "0").await?;
    scenario.sleep(skew + 1).await;
    let (p, is_queued) = (scenario.choose(&["", "p"]), scenario.one_in(3));
    if is_queued {
        publisher.call("MULTI; PUBLISH $a new", "OK; QUEUED").await?;
        scenario.sleep(1).await;
    }
    client.send(format!("SUBSCRIBE $b; {p}subscribe $c $a"));
    scenario.sleep(skew).await;
    if is_queued {
        publisher.call("EXEC", "[0|1]").await?;
    } else {
        publish(&scenario, &publisher, "$a new", "0|1").await?;
    }
    client.expect(format!("[subscribe $b 1]; [{p}subscribe $c 2]; [{p}subscribe $a 3]")).await?;
    scenario.require_service()?;
    client.expect("[message $a new]|[pmessage $a $a new]").await.map(drop)
}

/// Two clients change their subscriptions at random, until an administrator disconnects one.
pub(super) async fn changes(scenario: Scenario) -> Played {
    let mut clients =
        [(subscriber(&scenario).await?, BTreeSet::new()), (scenario.connect(), BTreeSet::new())];
    let (id, admin) = (clients[0].0.call("CLIENT ID", "#").await?, scenario.connect_to(clients[0].0.node));
    for number in 0..10 {
        let (client, own) = &mut clients[scenario.below(2) as usize];
        let chosen @ (p, name, _) = scenario.choose(&SUBSCRIPTIONS);
        if !scenario.one_in(3) {
            own.insert(chosen);
            client
                .call(format!("{p}subscribe {name}"), format!("[{p}subscribe {name} {}]", own.len()))
                .await?;
        } else if scenario.one_in(2) || own.iter().all(|one| one.0 != p) {
            own.remove(&chosen);
            client
                .call(format!("{p}unsubscribe {name}"), format!("[{p}unsubscribe {name} {}]", own.len()))
                .await?;
        } else {
            client.send(format!("{p}unsubscribe"));
            for ended in own.clone().into_iter().filter(|one| one.0 == p) {
                own.remove(&ended);
                client.expect(format!("[{p}unsubscribe {} {}]", ended.1, own.len())).await?;
            }
        }
        let channel = scenario.choose(&CHANNELS);
        let all = clients.iter().flat_map(|(client, own)| own.iter().map(move |one| (client, one)));
        let receivers = Vec::from_iter(all.filter(|(_, one)| one.2.contains(&channel)));
        let near = receivers.iter().filter(|(client, _)| client.node == admin.node);
        publish(&scenario, &admin, &format!("{channel} {number}"), &near.clone().count().to_string()).await?;
        let named = near.filter(|(_, one)| one.0.is_empty()).count();
        admin.call(format!("PUBSUB NUMSUB {channel}"), format!("[{channel} {named}]")).await?;
        scenario.require_service()?;
        for (client, (p, name, _)) in receivers {
            client.expect(format!("[{p}message {} {channel} {number}]", name.repeat(p.len()))).await?;
        }
        // All nodes apply the message, so their clocks do not matter.
        for (client, _) in &clients {
            scenario.connect_to(client.node).call("DBSIZE", "*").await?;
        }
    }
    admin
        .call(format!("CLIENT KILL {}", scenario.choose(&[format!("ID {id}"), "USER $u".into()])), "1")
        .await?;
    clients[0].0.expect("closed").await?;
    clients[1].0.call("RESET", "RESET").await?;
    admin.call("PUBSUB CHANNELS $*; PUBSUB NUMPAT", "[]; 0").await.map(drop)
}

/// A tenant fills its share of the patterns, whoever else has them, and gets the capacity back.
pub(super) async fn share(scenario: Scenario) -> Played {
    let tenant = scenario.user("$t", "&* +@all -@admin").await?;
    let [second, other] = [(); 2].map(|()| scenario.connect_to(tenant.node));
    second.call("AUTH $t any", "OK").await?;
    other.call("ACL SETUSER $o on nopass &* +@pubsub; AUTH $o any; PSUBSCRIBE $*1", "OK; OK; *").await?;
    let patterns: String = (1..=16).map(|number| format!(" $*{number}")).collect();
    tenant.call(format!("PSUBSCRIBE{patterns}"), ["[psubscribe ...]"; 16].join(";")).await?;
    second.call("PSUBSCRIBE $*2; PSUBSCRIBE $x*; SUBSCRIBE $x", "*; -OOM; [subscribe $x 2]").await?;
    other.call("PSUBSCRIBE $*17", "*").await?;
    tenant
        .call("PUNSUBSCRIBE $*2; PSUBSCRIBE $*17; PUNSUBSCRIBE $*1; PSUBSCRIBE $*17", "*; -OOM; *; *")
        .await
        .map(drop)
}
