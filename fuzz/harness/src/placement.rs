//! Fuzzes hash rings, rendezvous hashing and balancers with changing nodes. Simple models check them.

use crate::tape::Tape;
use quorate::placement::{Balancer, Partition, Policy, Refusal, Rendezvous, Ring, hash};
use quorate::space::{Fixed, Heap};
use quorate::{Instant, Space};
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

const NODES: usize = 5;
const POINTS: usize = 24;

type Inline = Ring<u64, Fixed<0, 0>, NODES, POINTS>;
type Allocated = Ring<u64, Heap<0, 0>, NODES, POINTS>;

/// The nodes with their weights.
type Model = BTreeMap<u64, u32>;

/// Creates a ring, then adds and removes nodes.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    let members: Vec<(u64, u32)> = (0..tape.below(8)).map(|_| member(&mut tape)).collect();
    let (inline, allocated) = (Inline::of(members.clone()), Allocated::of(members.clone()));
    assert_eq!(inline.as_ref().err(), allocated.as_ref().err(), "both return the same error");
    let (Ok(mut inline), Ok(mut allocated)) = (inline, allocated) else {
        return assert!(refusal_of(&members).is_some(), "there was nothing wrong");
    };
    assert_eq!(refusal_of(&members), None, "invalid nodes are refused");
    let mut model: Model = members.into_iter().collect();
    assert_equivalent(&inline, &allocated, &model, &mut tape);
    let mut balancers = Balancers::new(&model, tape);
    while !tape.is_empty() {
        let (what, (node, weight), before) = (tape.byte(), member(&mut tape), inline.clone());
        let used: u32 = model.values().sum();
        let had = model.get(&node).copied();
        let (done, same, expected) = match what % 3 {
            0 => {
                let expected = match had {
                    Some(_) => Err(Refusal::AlreadyPresent(node)),
                    None => fits(node, weight, used).and(match model.len() {
                        NODES.. => Err(Refusal::TooManyNodes(node)),
                        _ => Ok(()),
                    }),
                };
                (inline.add(node, weight), allocated.add(node, weight), expected)
            }
            1 => {
                let expected = match had {
                    None => Err(Refusal::NotFound(node)),
                    Some(_) if model.len() == 1 => Err(Refusal::LastNode(node)),
                    Some(_) => Ok(()),
                };
                (inline.remove(node), allocated.remove(node), expected)
            }
            _ => {
                let expected = had.map_or(Err(Refusal::NotFound(node)), |had| fits(node, weight, used - had));
                (inline.set_weight(node, weight), allocated.set_weight(node, weight), expected)
            }
        };
        assert_eq!((done, same), (expected, expected));
        match (done, what % 3) {
            (Ok(()), 1) => _ = model.remove(&node),
            (Ok(()), _) => _ = model.insert(node, weight),
            (Err(_), _) => {}
        }
        balancers.change(&model);
        let mut requests = tape; // reads the same bytes as the changes that follow
        (0..what / 16).for_each(|_| balancers.request(requests.byte()));
        assert_equivalent(&inline, &allocated, &model, &mut tape);
        assert_reported_moves(&before, &inline, &mut tape);
    }
}

fn member(tape: &mut Tape<'_>) -> (u64, u32) {
    let weight = tape.number_near(&[1, 2, 3, 5, 8]);
    (tape.number_near(&[1, 2, 3, 4, 5, 6]), u32::try_from(weight).unwrap_or(u32::MAX))
}

fn fits(node: u64, weight: u32, used: u32) -> Result<(), Refusal<u64>> {
    match weight {
        0 => Err(Refusal::ZeroWeight(node)),
        _ if u64::from(weight) + u64::from(used) > POINTS as u64 => {
            Err(Refusal::TooManyPoints { node, weight })
        }
        _ => Ok(()),
    }
}

/// The error that the initial nodes must cause, if any.
fn refusal_of(members: &[(u64, u32)]) -> Option<Refusal<u64>> {
    let (mut model, mut used) = (Model::new(), 0);
    for &(node, weight) in members {
        if model.insert(node, weight).is_some() {
            return Some(Refusal::AlreadyPresent(node));
        }
        if let Err(refusal) = fits(node, weight, used) {
            return Some(refusal);
        }
        if model.len() > NODES {
            return Some(Refusal::TooManyNodes(node));
        }
        used += weight;
    }
    members.is_empty().then_some(Refusal::NoNodes)
}

/// The owner of a hash: the node with the first point at or after it, or with the first point of the ring.
/// Among equal points, the lowest ID wins.
fn owner(model: &Model, hash: u64) -> u64 {
    const POSITION: u64 = !0xFFFF;
    let points =
        model.iter().flat_map(|(node, weight)| (0..*weight).map(|number| (*node, u64::from(number))));
    let points = points.map(|(node, number)| {
        let name = [node.to_le_bytes(), number.to_le_bytes()].concat();
        (quorate::placement::hash(&name) & POSITION, node)
    });
    let all: Vec<_> = points.collect();
    let after = all.iter().filter(|(at, _)| *at >= hash & POSITION).min();
    after.or_else(|| all.iter().min()).expect("a ring has points").1
}

/// Two balancers that get the same calls.
struct Balancers {
    inline: Balancer<u64, Fixed<0, 0>, NODES>,
    allocated: Balancer<u64, Heap<0, 0>, NODES>,
    now: Instant,
}

impl Balancers {
    fn new(model: &Model, mut tape: Tape<'_>) -> Self {
        let policies = [
            Policy::Random,
            Policy::RoundRobin,
            Policy::SmoothWeighted,
            Policy::TwoChoices,
            Policy::PeakEwma,
            Policy::LeastLoaded,
        ];
        let (policy, seed) = (tape.choose(&policies), tape.number());
        let (inline, allocated) = (Balancer::new(policy, seed), Balancer::new(policy, seed));
        let mut balancers = Self { inline, allocated, now: Instant::from_micros(0) };
        let percent = tape.byte().into();
        balancers.inline.set_max_ejected(percent);
        balancers.allocated.set_max_ejected(percent);
        balancers.change(model);
        balancers
    }

    fn change(&mut self, model: &Model) {
        change_nodes(&mut self.inline, model);
        change_nodes(&mut self.allocated, model);
    }

    /// Sends a request, which is answered, fails or stays unfinished.
    fn request(&mut self, what: u8) {
        let millis = Duration::from_millis(1 << (what >> 4));
        self.now = self.now.after(millis);
        let picked = self.inline.pick(self.now);
        assert_eq!(picked, self.allocated.pick(self.now));
        let node = picked.expect("a ring has nodes");
        let finished = match what % 4 {
            0 => (self.inline.done(node), self.allocated.done(node)),
            1 => (
                self.inline.succeeded(node, self.now, millis),
                self.allocated.succeeded(node, self.now, millis),
            ),
            2 => (self.inline.failed(node, self.now), self.allocated.failed(node, self.now)),
            _ => (true, true),
        };
        assert_eq!(finished, (true, true), "the node has a request");
        assert!(2 * self.inline.ejected_nodes(self.now) < self.inline.nodes().len());
    }
}

fn change_nodes<S: Space>(balancer: &mut Balancer<u64, S, NODES>, model: &Model) {
    let before: Model = balancer.nodes().collect();
    for node in before.keys().filter(|node| !model.contains_key(node)) {
        assert_eq!(balancer.remove(*node), Ok(()));
    }
    for (&node, &weight) in model {
        let changed = match before.get(&node) {
            Some(had) if *had == weight => Ok(()),
            Some(_) => balancer.set_weight(node, weight),
            None => balancer.add(node, weight),
        };
        assert_eq!(changed, Ok(()));
    }
}

/// Each node is the owner once the better ones have left.
fn assert_rendezvous(model: &Model, key: &[u8]) {
    let mut nodes: Vec<_> = model.iter().map(|(node, weight)| (*node, *weight)).collect();
    let replicas = Rendezvous::of(&nodes).replicas_of::<NODES>(key);
    assert_eq!(replicas.len(), nodes.len());
    for replica in replicas {
        assert_eq!(Rendezvous::of(&nodes).owner_of(key), Some(replica));
        nodes.retain(|(node, _)| *node != replica);
        nodes.reverse();
    }
}

fn assert_equivalent(inline: &Inline, allocated: &Allocated, model: &Model, tape: &mut Tape<'_>) {
    assert!(inline.nodes().eq(model.iter().map(|(node, weight)| (*node, *weight))), "the nodes, in order");
    assert!(inline.nodes().eq(allocated.nodes()) && inline.points() == allocated.points());
    let key = tape.length_prefixed_bytes();
    for at in [hash(key), 0, u64::MAX] {
        let expected = owner(model, at);
        assert_eq!(
            (inline.owner_at(at), allocated.owner_at(at)),
            (expected, expected),
            "the owner of {at:x}"
        );
    }
    let replicas = inline.replicas_of::<4>(key);
    assert_eq!(replicas.len(), model.len().min(4), "as many as there are");
    assert_eq!(replicas.first(), Some(&inline.owner_of(key)), "the owner first");
    assert!((1..replicas.len()).all(|at| !replicas[..at].contains(&replicas[at])), "each once");
    assert_eq!(replicas, allocated.replicas_of::<4>(key));
    assert_rendezvous(model, key);
    let parts = NonZeroU32::new(tape.number() as u32 | 1).expect("it is odd");
    assert!(Partition::new(parts).of(key) < parts.get(), "the partition exists");
}

/// The reported moves equal the actual ones.
fn assert_reported_moves(before: &Inline, after: &Inline, tape: &mut Tape<'_>) {
    let moves: Vec<_> = before.moves(after).collect();
    let at = hash(&[tape.byte()]);
    let (from, to) = (before.owner_at(at), after.owner_at(at));
    let said = moves.iter().find(|part| part.contains(at));
    assert_eq!(said.map_or((from, from), |part| (part.from, part.to)), (from, to), "the move at {at:x}");
}
