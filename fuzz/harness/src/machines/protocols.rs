//! The settings and the requests of each machine.

use super::NODES;
use crate::tape::Tape;
use quorate::cluster::{self, Cluster};
use quorate::codec::decode;
use quorate::paxos::{Change, Registers, register};
use quorate::space::Heap;
use quorate::textbook::election;
use quorate::textbook::multi_paxos::MultiPaxos;
use quorate::textbook::ricart_agrawala;
use quorate::textbook::three_phase;
use quorate::{ClusterConfig, DurableMachine, NodeId, Replicated, TxId, crdt, replicated, swim};
use quorate_support::chain::{Chain, Link};
use quorate_support::stock::{self, Stock};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(300);

pub type ChainCluster = Cluster<Replicated<Chain, Heap<20, 64, 64>, 16, 8>>;
pub type Register = Registers<Increment, Heap<3, 16, 1, 4>, 2>;
pub type PaxosLog = MultiPaxos<u64, Heap<3, 16, 64, 8>>;
pub type Swim = swim::Swim<Heap<9, 1, 1, 64>, 16>;
pub type Counters = crdt::Peer<Stock<Heap<9, 1, 1, 8>>, Heap<9, 1, 1, 8>>;
pub type Mutex = ricart_agrawala::RicartAgrawala<Heap<9, 1>>;
pub type ThreePhase = three_phase::ThreePhase<Heap<9, 1>>;
pub type Election<A> = election::Election<A, Heap<9, 1>>;

pub trait Protocol: DurableMachine {
    fn settings(id: NodeId) -> Self::Settings;

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request;

    /// The number by which the peers of a node address it.
    fn address_id(id: NodeId) -> NodeId {
        id
    }
}

fn address(id: NodeId) -> &'static str {
    ["a:1", "b:1", "c:1"][id.get() as usize - 1]
}

impl Protocol for ChainCluster {
    fn settings(id: NodeId) -> Self::Settings {
        let nodes = NODES.map(|id| (id, address(id).to_owned())).into();
        let mut machine = replicated::Settings::new(id, &NODES);
        machine.snapshot_entries = 4;
        let identity = cluster::Identity::first(quorate::ClusterId::new(1), id, &nodes, 1);
        let config = cluster::Config {
            list: NODES.map(|id| address(id).into()).into(),
            ..cluster::Config::new(address(id))
        };

        // The last node is empty, and asks for an ID.
        let identity = (NODES.last() != Some(&id)).then_some(cluster::IdentityFile::Member(identity));
        let mut settings = cluster::Settings::managed(config, machine);
        settings.identity = identity;
        settings
    }

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request {
        match tape.below(4) {
            0 => decode(&mut tape.bytes(3)).map_or(cluster::Request::HandOver, cluster::Request::Operation),
            1 => cluster::Request::Transfer(tape.choose(&NODES)),
            _ => cluster::Request::Machine(replicated::Request::Command((1, Link::default()))),
        }
    }

    fn address_id(id: NodeId) -> NodeId {
        cluster::address_id(address(id))
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Increment;

impl Change for Increment {
    type Value = u8;

    fn apply(&self, value: &u8) -> Option<u8> {
        value.checked_add(1)
    }
}

impl Protocol for Register {
    fn settings(id: NodeId) -> Self::Settings {
        register::Config::new(id, &NODES)
    }

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request {
        let register = tape.choose(&[0, 1]);
        if tape.flag() {
            register::Request::Get { register }
        } else {
            register::Request::Change { register, change: Increment }
        }
    }
}

impl Protocol for PaxosLog {
    fn settings(id: NodeId) -> Self::Settings {
        ClusterConfig::new(id, &NODES, TIMEOUT)
    }

    fn generate_request(tape: &mut Tape<'_>) -> u64 {
        tape.number()
    }
}

impl Protocol for Swim {
    fn settings(id: NodeId) -> Self::Settings {
        swim::Config::new(id, &NODES)
    }

    fn generate_request(_: &mut Tape<'_>) -> Self::Request {
        swim::Leave
    }
}

impl Protocol for Counters {
    fn settings(id: NodeId) -> Self::Settings {
        ClusterConfig::new(id, &NODES, TIMEOUT)
    }

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request {
        match tape.below(4) {
            0 => stock::Command::Count(tape.byte().cast_signed()),
            1 => stock::Command::Increment(tape.byte()),
            2 => stock::Command::Decrement(tape.byte()),
            _ => stock::Command::SetOnline { node: tape.choose(&NODES), is_online: tape.flag() },
        }
    }
}

impl Protocol for Mutex {
    fn settings(id: NodeId) -> Self::Settings {
        ClusterConfig::new(id, &NODES, TIMEOUT)
    }

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request {
        if tape.flag() { ricart_agrawala::Request::Release } else { ricart_agrawala::Request::Acquire }
    }
}

impl Protocol for ThreePhase {
    fn settings(id: NodeId) -> Self::Settings {
        ClusterConfig::new(id, &NODES, TIMEOUT)
    }

    fn generate_request(tape: &mut Tape<'_>) -> Self::Request {
        if tape.flag() {
            return three_phase::Request::Begin;
        }
        let tx = TxId { coordinator: tape.choose(&NODES), number: tape.number_near(&[1]) };
        three_phase::Request::Vote { tx, commit: tape.flag() }
    }
}

impl<A: election::Algorithm> Protocol for Election<A> {
    fn settings(id: NodeId) -> Self::Settings {
        ClusterConfig::new(id, &NODES, TIMEOUT)
    }

    fn generate_request(_: &mut Tape<'_>) -> Self::Request {
        election::Elect
    }
}
