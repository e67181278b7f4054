//! Five gates of a hall share its 500 places by radio, of which 20 % of the frames are lost.
//!
//! Each gate lets visitors in without asking the others, also while it has no contact. The hall never has
//! more visitors than places, and in the end all gates agree. The boards run in virtual time, with simulated
//! flash and radio.
//!
//! ```text
//! cargo run -p quorate-air --example gates
//! ```

use quorate::crdt::{Actor, BoundedCounter, Document, Full, OrSet, Replica, Versions};
use quorate::space::Fixed;
use quorate::{ClusterConfig, ClusterId, Instant, NodeId, Rng, Unrestored};
use quorate_air::{Antenna, Conditions, Medium, MemoryFlash, SharedMedium, Station};
use quorate_radio::{Flash, FlashOptions, Link, LinkConfig, Node, NodeEvent, Phy};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const GATES: usize = 5;
const PLACES: u32 = 500;
const CLUSTER: ClusterId = ClusterId::new(7);
/// Pages of each board's flash.
const PAGES: u32 = 32;

type Space = Fixed<GATES, 1, 1, 8>;
type Board = Replica<Hall, Space>;
type BoardLink = Link<GATES, 1_024, 512>;
type BoardNode<'n> = Node<'n, Board, Antenna, Flash<MemoryFlash>, GATES, 1_024, 512>;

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
        changed.expect("the tables have room for five gates");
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

/// The boards, and the time.
struct Simulation<'n> {
    air: SharedMedium,
    now: Instant,
    boards: Vec<(BoardNode<'n>, Instant)>,
    admitted: [u32; GATES],
    turned_away: [u32; GATES],
}

impl Simulation<'_> {
    fn request(&mut self, at: usize, command: Command) {
        let (board, next_poll) = &mut self.boards[at];
        // A gate whose flash is busy lets the visitor wait for the next turn.
        let _ = board.request(self.now, command).expect("the board is running");
        *next_poll = self.now;
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        while self.now < end {
            let polls = self.boards.iter().map(|(_, next_poll)| *next_poll);
            let next = polls.chain(self.air.deadline()).min().expect("boards have a deadline");
            self.now = self.now.max(next.min(end));
            self.air.advance(self.now, |_| {});
            for at in 0..GATES {
                let station = Station::new(at).expect("a small number");
                if self.boards[at].1 <= self.now || self.air.has_received(station) {
                    self.poll(at);
                }
            }
        }
    }

    fn poll(&mut self, at: usize) {
        let (admitted, turned_away) = (&mut self.admitted[at], &mut self.turned_away[at]);
        let (board, next_poll) = &mut self.boards[at];
        let on_event = |event: NodeEvent<'_, Board>| {
            if let NodeEvent::Ended { outcome, .. } = event {
                *admitted += u32::from(outcome == Reply::Admitted);
                *turned_away += u32::from(outcome == Reply::TurnedAway);
            }
        };
        let next = board.poll(self.now, on_event).expect("flash and radio do not fail here");
        *next_poll = next.expect("a replica has a deadline").max(self.now.after(Duration::from_micros(1)));
    }

    /// The free places that each gate knows of.
    fn free_places(&self) -> Vec<u64> {
        let machines = self.boards.iter().filter_map(|(board, _)| board.machine());
        machines.map(|machine| machine.document().free_places.value()).collect()
    }
}

fn main() {
    let conditions = Conditions { loss: 0.2, ..Conditions::default() };
    let air = SharedMedium::new(Medium::new(conditions, GATES, 1), GATES);
    let now = Instant::from_micros(1_000);
    let ids: Vec<NodeId> = (1..=GATES as u64).map(NodeId::new).collect();

    let settings = |&id: &NodeId| ClusterConfig::new(id, &ids, Duration::from_millis(100));
    let mut machines: Vec<_> = ids.iter().map(|id| Unrestored::<Board>::new(&settings(id), now)).collect();
    let link =
        |&id| BoardLink::new(LinkConfig::new(CLUSTER, id, 1, Phy::IEEE_802_15_4), id.get()).expect("valid");
    let mut links: Vec<_> = ids.iter().map(link).collect();
    let mut scratch = vec![vec![0; 1_024]; GATES];
    let mut boards = Vec::new();
    for (at, ((machine, link), scratch)) in machines.iter_mut().zip(&mut links).zip(&mut scratch).enumerate()
    {
        let (record_bytes, snapshot_bytes) = (1_024, 64);
        let options = FlashOptions {
            cluster: CLUSTER,
            node: ids[at],
            start_bytes: 0,
            pages: PAGES,
            record_bytes,
            snapshot_bytes,
        };
        let flash = Flash::open(MemoryFlash::blank(PAGES as usize), options).expect("the flash is blank");
        let antenna = air.antenna(Station::new(at).expect("a small number"));
        let mut board = BoardNode::new(link, antenna, flash, scratch);
        board.start(machine, at as u64).expect("the flash is empty");
        boards.push((board, now));
    }
    println!("a board takes {} bytes of memory, without link and flash", size_of::<Board>());

    let mut hall = Simulation { air, now, boards, admitted: [0; GATES], turned_away: [0; GATES] };
    (0..GATES).for_each(|gate| hall.request(gate, Command::Join));
    hall.request(0, Command::Open(PLACES));
    hall.run_for(Duration::from_secs(3));

    let mut rng = Rng::new(1);
    for second in 0..40 {
        // The last gate has no contact for a while.
        let is_isolated = (10..25).contains(&second);
        let last = Station::new(GATES - 1).expect("a small number");
        hall.air.with_medium(|medium| medium.set_partition(last, u8::from(is_isolated)));
        for _ in 0..12 {
            hall.request(rng.below(GATES as u64) as usize, Command::Admit);
            hall.run_for(Duration::from_millis(80));
        }
        (0..GATES).for_each(|gate| hall.request(gate, Command::Share));
        if second % 10 == 9 {
            println!("after {} s: the gates know of {:?} free places", second + 1, hall.free_places());
        }
    }

    let last_visitor = hall.now;
    while hall.free_places().windows(2).any(|pair| pair[0] != pair[1]) {
        hall.run_for(Duration::from_millis(10));
        assert!(hall.now.since(last_visitor) < Duration::from_secs(10), "the gates agree");
    }
    let (admitted, free) = (hall.admitted.iter().sum::<u32>(), hall.free_places()[0]);
    println!(
        "all gates agree {:?} after the last visitor: {free} places are free",
        hall.now.since(last_visitor)
    );
    println!("admitted {:?}, together {admitted}; turned away {:?}", hall.admitted, hall.turned_away);
    assert_eq!(u64::from(admitted) + free, u64::from(PLACES), "each place was taken once");
}
