//! The stories. Each waits for the events that its captions tell of, so it fails if it stops being true.

use super::Story;

/// All stories of the playground.
///
/// # Panics
/// If one of them does not happen as it is told.
#[must_use]
pub fn stories() -> Vec<Story> {
    vec![
        election(),
        leader_cut_off(),
        figure_8(),
        paused_holder(),
        blocking(),
        split(),
        two_proposers(),
        compensation(),
    ]
}

pub(super) fn election() -> Story {
    let mut story = Story::new("Raft: an election", "raft", 3);
    story.say("Three nodes start as followers. Each waits for a leader, with a random timeout.");
    let node = story.until("is now PreCandidate");
    story.say(format!("The timeout of n{node} ends first. It asks whether the others would vote for it, before it disturbs anything."));
    story.until("is now Candidate t1");
    story.say(format!(
        "A majority would. n{node} begins term 1, votes for itself, and writes that to its disk."
    ));
    story.until("granted: true");
    story.say("A follower grants its vote, once that is durable. It has only one vote in each term.");
    story.until("is now Leader t1");
    story.say(format!(
        "Two votes of three are a majority, so n{node} leads. It appends an empty entry of its term."
    ));
    story.settle();
    story.say("That entry is on a majority of the disks, so it is committed: bold in the log. Heartbeats now keep the followers quiet.");
    story
}

fn leader_cut_off() -> Story {
    let mut story = Story::new("Raft: a leader is cut off", "raft", 3);
    let old = story.until("is now Leader t1");
    story.settle();
    story.say(format!("n{old} leads term 1, and all logs are equal."));
    story.act("isolate", old).act("write", old).settle();
    story.say(format!(
        "n{old} is cut off, and does not know it. It appends a command as i2, but no majority gets that."
    ));
    let new = story.until("is now Leader t2");
    story.settle();
    story.say(format!("The others miss its heartbeats, and elect n{new} for term 2. They are a majority."));
    story.act("write", new).settle();
    story.say(format!(
        "n{new} commits a command. Look at the logs: i2 differs, and that of n{old} was never committed."
    ));
    story.act("heal", 0).until(&format!("n{old} saves Append"));
    story.settle();
    story.say(format!("The links work again. n{old} follows, and its entry is overwritten. No client was told that it had succeeded."));
    story
}

fn figure_8() -> Story {
    let mut story = Story::new("Raft: figure 8", "raft-by-hand", 5);
    story.expire(1).settle();
    story.say("Figure 8 of the paper: an entry on a majority is not committed yet. n1 leads term 1.");
    story.act("split", 0b00011).act("write", 1).settle();
    story.say("(a) n1 replicates the entry i2/t1 to n2 only.");
    story.act("crash", 1).expire(5).until("n5 is now Leader t2");
    story.settle_without("AppendEntries").act("crash", 5);
    story.say("(b) n1 crashes. n3 and n4 elect n5, which writes its own i2/t2, and crashes before it replicates that.");
    story.act("restart", 1).act("split", 0b00111).campaign(1, 3).until("n1 is now Leader t3");
    story.settle_without("[Entry { term: t3").expire(1).settle_without("[Entry { term: t3");
    story.expect_field(3, "log", "[i1/t1, i2/t1]").expect_field(1, "commit", "i0");
    story.say("(c) n1 leads term 3, and copies i2/t1 to n3. A majority has it, but n1 does not commit it: it is of an earlier term.");
    story.act("crash", 1).act("restart", 5).act("heal", 0).campaign(5, 4).until("n5 is now Leader t4");
    story.say("(d) n1 crashes again. The log of n5 ends with a later term, so the others elect it.");
    story.settle().expect_field(3, "log", "[i1/t1, i2/t2, i3/t4]");
    story.say(
        "n5 overwrites i2/t1. Had n1 committed it by counting replicas, a committed entry would be lost now.",
    );
    story
}

pub(super) fn paused_holder() -> Story {
    let mut story = Story::new("Locks: a paused holder", "lock", 3);
    let leader = story.until("is now Leader");
    story.settle().act("A-locks", leader).settle();
    story.say("Client A has the lock, with a lease of 3 s. Its fencing token is the index of the entry that granted it.");
    story.act("A-writes", leader).act("A-pauses", leader);
    story
        .say("A writes to the store, which notes its token. Then A is paused, say by its garbage collector.");
    (0..2).for_each(|_| _ = story.until(&format!("n{leader} wakes")));
    story.settle().act("B-locks", leader).settle();
    story.say("B asks for the lock, and waits.");
    story.until("client B: holds");
    story.settle();
    story.say(
        "A has not renewed its lease. The entry that ends it also grants the lock to B, with a higher token.",
    );
    story.act("B-writes", leader);
    story.say("B writes. The store now knows the higher token.");
    story.act("A-writes", leader).expect("store: refuses");
    story.say("A wakes up, believes that it has the lock, and writes. No lock service can prevent that. The store refuses the old token.");
    story
}

pub(super) fn blocking() -> Story {
    let mut story = Story::new("Two-phase commit blocks", "commit", 3);
    story.settle().act("commit", 1).until("n1 -> n3");
    story.say("n1 coordinates a transaction, and asks all nodes to prepare.");
    story.until("n3 -> n1");
    story.say("They write their votes to disk, and vote yes. From now on they are in doubt: they may neither commit nor abort alone.");
    story.until("delivered: Decision");
    story.lose("Decision").act("crash", 1).settle();
    story.say("n1 decides to commit, and crashes before anyone hears of it.");
    // The first timer of each only begins the wait.
    story.expire(2).expire(3).expire(2).expect("DecisionRequest");
    story.settle().expire(3).settle().expect_field(2, "in doubt", "[n1.12]");
    story.say("n2 and n3 ask for the decision, in vain. They are a majority, but they keep their locks for as long as n1 is down.");
    story.act("restart", 1).until("n3 is now committed");
    story.settle();
    story.say("n1 returns, finds the decision on its disk, and sends it. Replicate the coordinator if you cannot wait for that.");
    story
}

pub(super) fn split() -> Story {
    let mut story = Story::new("Three-phase commit splits", "three-phase", 3);
    story.settle().act("commit", 1).until("n1 -> n3");
    story.say("Three-phase commit promises not to block. n1 begins a transaction.");
    story.until("PreCommit");
    story.say("All vote yes. n1 sends PreCommit: whoever has that may commit if the others fall silent.");
    story.lose("n1 -> n3").act("isolate", 3).settle();
    story.say(
        "n3 is cut off before PreCommit reaches it. It has not crashed, but nobody can tell the difference.",
    );
    let node = story.until("Decided");
    story.say(format!(
        "The timeout of n{node} ends. It takes the other side for dead, and decides without it."
    ));
    story.until("violates");
    story.say("The other side does the same, and decides otherwise. Two-phase commit would have waited.");
    story
}

pub(super) fn two_proposers() -> Story {
    let mut story = Story::new("Paxos with two proposers", "register", 3);
    story.act("write", 1).expect("Prepare");
    story.say("The register holds a list. n1 wants to append to it, and asks for promises for its ballot.");
    story.until("Accept(");
    story.lose("Accept(").settle();
    story.say("A majority has promised, so n1 proposes its value. Only its own acceptor gets that: the value is not chosen.");
    story.act("write", 2).expect("Prepare");
    story.say("n2 wants to append too, and prepares a higher ballot.");
    story.until("Accept(");
    story.expect("[1, 2]");
    story.say("A promise tells of the value that n1 has accepted. That might have been chosen, so n2 has to continue it.");
    story.settle();
    story.say("A majority accepts the value of n2, so it is chosen. It contains the change of n1, which n1 does not know yet.");
    story.expire(1).until("n1 notifies");
    story.say(
        "n1 tries again with a higher ballot, and finds its change in the chosen value. It is applied once.",
    );
    story
}

pub(super) fn compensation() -> Story {
    let mut story = Story::new("A saga compensates", "saga", 3);
    let leader = story.until("is now Leader");
    let work = |story: &mut Story, result| {
        _ = story.act("claim-a-step", leader).settle().act(result, leader).settle()
    };
    story.settle().act("book-a-trip", leader).settle();
    story.say("A trip needs a flight, a hotel and a car, from three services. The cluster stores the saga, and no code.");
    work(&mut story, "step-succeeds");
    story.say("A worker claims the first step, books the flight, and reports that.");
    work(&mut story, "step-succeeds");
    story.say("Then the hotel. If the worker died, another one would get the step after its lease.");
    work(&mut story, "step-fails");
    story.expect_field(leader, "trip 1", "Compensating");
    story.say("No car is left. The saga turns back.");
    work(&mut story, "step-succeeds");
    story.say(
        "Compensations run in reverse, so the hotel is cancelled first. Each is repeated until it succeeds.",
    );
    work(&mut story, "step-succeeds");
    story.expect_field(leader, "trip 1", "Undone");
    story.say("The flight is cancelled too, and the saga is undone. In between, others could see a trip that was half booked.");
    story
}
