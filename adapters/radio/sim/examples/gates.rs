//! Five gates of a hall share its 500 places by radio, of which 20 % of the frames are lost.
//!
//! Each gate lets visitors in without asking the others, also while it has no contact. The hall never has
//! more visitors than places, and in the end all gates agree. The boards run in virtual time, with simulated
//! flash and radio.
//!
//! ```text
//! cargo run -p quorate-radio-sim --example gates
//! ```

use embassy_futures::select::{Either3, select3};
use embassy_sync::{blocking_mutex::raw::NoopRawMutex, channel::Channel};
use embassy_time::Timer;
use quorate::crdt::{Actor, BoundedCounter, Document, Full, OrSet, Peer, Versions};
use quorate::fixed_space;
use quorate::{
    ClusterConfig, ClusterId, DurableMachine, HostedMachine, Input, Instant, Machine, NodeId, Rng, Unrestored,
};
use quorate_embassy::Radio;
use quorate_radio::{Flash, FlashOptions, Link, LinkConfig, MachineOutput, MessageKind, StoredMachine};
use quorate_radio_sim::{Antenna, Conditions, Nor, World};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const GATES: usize = 5;
const PLACES: u32 = 500;
const CLUSTER: ClusterId = ClusterId::new(7);

type Space = fixed_space! { nodes: GATES, log_entries: 1, chunk_bytes: 1, requests: 8 };
type Board = Peer<Hall, Space>;

/// The shared state of the gates.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Hall {
    free_places: BoundedCounter<Space, 35>,
    gates: OrSet<Actor, Space, GATES>,
}

#[derive(Debug)]
enum Command {
    /// Adds places to the hall.
    Open(u32),
    /// Registers this gate, so that others give places to it.
    Join,
    /// Lets a visitor in.
    Admit,
    /// Gives places to the gate with the fewest.
    Share,
}

#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Done,
    Admitted,
    /// This gate has no places left.
    TurnedAway,
}

impl Document for Hall {
    type Versions = (Versions<Space>, Versions<Space>);
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, gate: Actor, command: Command) -> Reply {
        let changed = match command {
            Command::Open(places) => self.free_places.increment(gate, places).map_err(Into::into),
            Command::Join => self.gates.insert(gate, gate).map_err(Into::into),
            Command::Admit if self.free_places.decrement(gate, 1).is_ok() => return Reply::Admitted,
            Command::Admit => return Reply::TurnedAway,
            Command::Share => {
                let places = |gate: &Actor| self.free_places.permissions(*gate);
                let poorest = self.gates.iter().copied().min_by_key(places).unwrap_or(gate);
                let surplus = places(&gate).saturating_sub(places(&poorest)) / 2;
                self.free_places.transfer(gate, poorest, surplus as u32)
            }
        };
        changed.expect("the tables have capacity for five gates");
        Reply::Done
    }

    fn versions(&self) -> Self::Versions {
        (self.free_places.versions(), self.gates.versions())
    }

    fn delta_since(&self, (places, gates): &Self::Versions) -> Self {
        Self { free_places: self.free_places.delta_since(places), gates: self.gates.delta_since(gates) }
    }

    fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        self.free_places.merge(&delta.free_places)?;
        self.gates.merge(&delta.gates)
    }
}

/// The buttons and the display of a gate.
struct Gate {
    commands: Channel<NoopRawMutex, Command, 8>,
    free_places: Cell<u64>,
    admitted: Cell<u32>,
    turned_away: Cell<u32>,
}

fn now() -> Instant {
    Instant::from_micros(embassy_time::Instant::now().as_micros())
}

/// The firmware: a machine that is no replicated application, between a link and a store.
async fn run(id: NodeId, mut radio: Antenna, gate: Rc<Gate>) {
    let options = FlashOptions {
        cluster: CLUSTER,
        node: id,
        start_bytes: 0,
        pages: 8,
        record_bytes: 1_024,
        snapshot_bytes: 0,
    };
    let flash = Flash::open(Nor::<4, 4096>::new(8, 1), options).expect("the flash is blank");
    let config = LinkConfig::new(CLUSTER, id, flash.incarnation(), radio.phy()).insecure();
    let mut link = Link::<GATES, 1_024, 512>::new(config, id.get()).expect("the settings are valid");
    let ids: Vec<NodeId> = (1..=GATES as u64).map(NodeId::new).collect();
    let mut memory =
        Unrestored::<Board>::new(&ClusterConfig::new(id, &ids, Duration::from_millis(100)), now());
    let (mut buffer, mut frame) = ([0; 2_200], [0; 127]);
    let mut node =
        StoredMachine::restore(&mut memory, [flash], &mut buffer, id.get()).expect("the store is empty");
    loop {
        let mut on_output = |output: MachineOutput<'_, Board>| match output {
            MachineOutput::Send { to, message } => {
                link.enqueue(now(), to, MessageKind::Peer, |buffer| Board::encode_message(&message, buffer));
            }
            MachineOutput::Event(event) => match Board::outcome(event) {
                Ok((_, Reply::Admitted)) => gate.admitted.set(gate.admitted.get() + 1),
                Ok((_, Reply::TurnedAway)) => gate.turned_away.set(gate.turned_away.get() + 1),
                Ok((_, Reply::Done)) | Err(_) => {}
            },
        };
        while node.poll(now(), &mut on_output).expect("this flash does not fail") {}
        gate.free_places.set(node.machine.document().free_places.value());
        if let Some(transmission) = link.transmit(now(), Antenna::MTU) {
            match radio.send(transmission.frame()).await {
                Ok(()) => transmission.sent(now()),
                Err(_) => transmission.not_sent(now()),
            }
        }
        let deadline = node
            .machine
            .deadline()
            .into_iter()
            .chain(link.deadline())
            .min()
            .expect("a replica has a deadline");
        let timer = Timer::at(embassy_time::Instant::from_micros(deadline.as_micros()));
        match select3(gate.commands.receive(), radio.receive(&mut frame), timer).await {
            // A gate whose flash is busy lets the visitor wait for the next turn.
            Either3::First(command) => _ = node.machine.request(now(), command),
            Either3::Second(len) => {
                if let Some(received) = link.receive(now(), &mut frame[..len.unwrap_or(0)])
                    && let Ok(message) = Board::decode_message(received.message)
                {
                    node.machine.handle(now(), Input::Message { from: received.from, message });
                }
            }
            Either3::Third(()) => {}
        }
    }
}

fn main() {
    let mut world = World::new(Conditions { loss: 0.2, ..Conditions::default() }, 1);
    let gates: [_; GATES] = std::array::from_fn(|at| {
        let gate = Rc::new(Gate {
            commands: Channel::new(),
            free_places: 0.into(),
            admitted: 0.into(),
            turned_away: 0.into(),
        });
        world.spawn(at, run(NodeId::new(at as u64 + 1), world.antenna(at), gate.clone()));
        gate
    });
    let request = |at: usize, command| gates[at].commands.try_send(command).expect("a gate keeps up");
    let free_places = || gates.each_ref().map(|gate| gate.free_places.get());
    println!("a board takes {} bytes of memory, without link and flash", size_of::<Board>());

    (0..GATES).for_each(|gate| request(gate, Command::Join));
    request(0, Command::Open(PLACES));
    world.run_for(Duration::from_secs(3));

    let mut rng = Rng::new(1);
    for second in 0..40 {
        // The last gate has no contact for a while.
        world.set_partition(GATES - 1, (10..25).contains(&second).into());
        for _ in 0..12 {
            request(rng.below(GATES as u64) as usize, Command::Admit);
            world.run_for(Duration::from_millis(80));
        }
        (0..GATES).for_each(|gate| request(gate, Command::Share));
        if second % 10 == 9 {
            println!("after {} s: the gates know of {:?} free places", second + 1, free_places());
        }
    }

    let took =
        world.run_until(Duration::from_secs(10), || free_places().windows(2).all(|pair| pair[0] == pair[1]));
    let (admitted, free) = (gates.each_ref().map(|gate| gate.admitted.get()), free_places()[0]);
    println!(
        "all gates agree {:.0?} after the last visitor: {free} places are free",
        took.expect("the gates agree")
    );
    let (together, turned_away) =
        (admitted.iter().sum::<u32>(), gates.each_ref().map(|gate| gate.turned_away.get()));
    println!("admitted {admitted:?}, together {together}; turned away {turned_away:?}");
    assert_eq!(u64::from(together) + free, u64::from(PLACES), "each place was taken once");
}
