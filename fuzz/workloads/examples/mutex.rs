//! Three nodes share a resource without a server. One falls silent, and the others wait until they learn
//! that it has stopped.
//!
//! ```text
//! cargo run -p quorate-workloads --example mutex
//! ```

use quorate::NodeId;
use quorate::textbook::ricart_agrawala::Request;
use quorate_sim::Script;
use quorate_workloads::mutex::{Clients, Machine};
use std::time::Duration;

fn main() {
    let [a, b, c] = [1, 2, 3].map(NodeId::new);
    let mut script = Script::<Machine, _>::new(3, Clients::new(0));
    let run = |script: &mut Script<Machine, Clients>| {
        script.run_for(Duration::from_secs(1));
        let holder = script.workload().holder().map_or("nobody".into(), |node| node.to_string());
        println!("  a second later, {holder} has it");
    };
    println!("{a} and {b} request the resource");
    script.request(a, 0, Request::Acquire);
    script.request(b, 0, Request::Acquire);
    run(&mut script);
    println!("{a} releases it");
    script.request(a, Clients::RELEASE, Request::Release);
    run(&mut script);
    println!("{c} loses power, {b} releases the resource, and {a} requests it");
    script.crash(c);
    script.request(b, Clients::RELEASE, Request::Release);
    script.request(a, 0, Request::Acquire);
    run(&mut script);
    let silent = script.machine(a).silent_peers().next().expect("the node without power");
    println!("{a} learns that {} has stopped", silent.node);
    script.request(a, 0, Request::Gone(silent));
    run(&mut script);
    assert_eq!(script.workload().holder(), Some(a));
}
