//! The detection of lost data alone, as a board uses it.

use super::hosts::id;
use quorate::cluster::{Claim, Finding};

type Lineage = quorate::cluster::Lineage<2, 4>;

fn begun(mut lineage: Lineage, random: u32) -> Lineage {
    lineage.begin(random);
    lineage
}

/// Nodes 1 and 2 exchange claims, whatever they find. Returns the last claim of node 2.
fn meet(first: &mut Lineage, second: &mut Lineage) -> Claim {
    let mut reply = second.claim(id(1), None);
    for _ in 0..3 {
        let claim = first.claim(id(2), Some(&reply));
        let _ = second.on_claim(id(1), &claim);
        second.confirm([Some(&claim)]);
        reply = second.claim(id(1), Some(&claim));
        let _ = first.on_claim(id(2), &reply);
        first.confirm([Some(&reply)]);
    }
    reply
}

fn pair() -> (Lineage, Lineage, Claim) {
    let (mut first, mut second) = (begun(Lineage::default(), 1), begun(Lineage::default(), 2));
    let claim = meet(&mut first, &mut second);
    (first, second, claim)
}

#[test]
fn restarted_node_is_admitted_after_any_number_of_starts() {
    let (mut first, mut second, earlier) = pair();
    (10..20).for_each(|random| second.begin(random));
    let claim = meet(&mut first, &mut second);
    assert!(first.is_settled(id(2), &claim) && !second.has_lost_data());
    assert_eq!(first.on_claim(id(2), &earlier), Finding::Nothing);
    assert!(!first.admits(id(2), &earlier));
}

#[test]
fn old_copy_learns_of_its_loss_and_is_not_admitted() {
    let (mut first, copy, _) = pair();
    meet(&mut first, &mut begun(copy.clone(), 3));
    let mut copy = begun(copy, 4);
    let unchecked = copy.claim(id(1), Some(&first.claim(id(2), None)));
    assert_eq!(first.on_claim(id(2), &unchecked), Finding::Nothing);
    let claim = meet(&mut first, &mut copy);
    assert!(begun(copy, 5).has_lost_data() && !first.admits(id(2), &claim));
}

#[test]
fn new_storage_waits_for_a_recent_claim_of_each_peer() {
    let (first, mut erased) = (begun(Lineage::default(), 1), begun(Lineage::default(), 3));
    let late = first.claim(id(2), Some(&begun(Lineage::default(), 2).claim(id(1), None)));
    let recent = first.claim(id(2), Some(&erased.claim(id(1), None)));
    assert!(!erased.confirm([Some(&recent), None]));
    assert!(!erased.confirm([Some(&late)]));
    assert!(erased.confirm([Some(&recent)]));
}

#[test]
fn rejected_peer_learns_of_its_loss() {
    let (mut first, mut second, claim) = pair();
    assert!(first.reject(id(2)) && !first.admits(id(2), &claim));
    assert_eq!(second.on_claim(id(1), &first.claim(id(2), Some(&claim))), Finding::DataLost);
}
