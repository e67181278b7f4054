//! The stories. Each waits for the events that its captions tell of, so it fails if it stops being true.
//!
//! A caption follows its events: it says what has just happened, and names only what the page shows.

use super::Story;

const VOTES: &[&str] = &["RequestVote", "RequestVoteReply"];
const ENTRIES: &[&str] = &["AppendEntries"];
const REPLICATION: &[&str] = &["AppendEntries", "AppendEntriesReply"];

/// All stories of the playground.
///
/// # Panics
/// If one of them does not happen as it is told.
#[must_use]
pub fn stories() -> Vec<Story> {
    vec![
        election(),
        replication(),
        leader_cut_off(),
        figure_8(),
        paused_holder(),
        blocking(),
        split(),
        two_proposers(),
        compensation(),
    ]
}

fn election() -> Story {
    let mut story = Story::new("Raft: an election", "raft", 3);
    story.say(
        "Three nodes have started as followers, and wait for a leader. The ring around each is its election \
         timer, which has a random length.",
    );
    let node = story.show(VOTES).until("is now PreCandidate");
    story.say(format!(
        "The timer of n{node} has run out first. n{node} asks whether the others would vote for it. This is \
         a pre-vote: no term changes yet."
    ));
    story.until("campaign: Election");
    story.say(format!(
        "Both have agreed. So n{node} has begun term 1 as a candidate and voted for itself. Now it asks for \
         real votes."
    ));
    story.until("granted: true");
    story.until("granted: true");
    story.say(format!(
        "Both followers have voted for n{node}. A node has only one vote in each term, so a term has at \
         most one leader."
    ));
    story.until("is now Leader t1");
    story.say(format!(
        "One vote has arrived. With its own, n{node} has two of three: a majority. It leads term 1, and has \
         put a first entry into its log."
    ));
    story.show(REPLICATION).settle().expect_field(node, "commit", "i1");
    story.say(
        "The followers have stored that entry, so it is committed: its cells are solid. The cluster is \
         ready for clients.",
    );
    story
}

fn replication() -> Story {
    let mut story = Story::new("Raft: a write commits", "raft", 3);
    let leader = story.until("is now Leader t1");
    let down = leader % 3 + 1;
    story.settle();
    story.say(format!(
        "n{leader} leads, and all logs have one entry. The timers of the followers are running."
    ));
    story.show(&["Heartbeat"]).until("Heartbeat");
    story.settle();
    story.say(
        "The timer of the leader is the shortest. Its heartbeats have restarted the other timers, so no \
         follower begins an election.",
    );
    story.show(REPLICATION).act("crash", down).act("write", leader).expect_field(leader, "commit", "i1");
    story.say(format!(
        "n{down} has crashed, and a client has sent a write. n{leader} has appended it as entry 2, which is \
         dashed: not committed yet."
    ));
    let follower = story.until("matched: i2");
    story.say(format!(
        "n{follower} has stored entry 2 on its disk, and acknowledges it. n{down} has missed it."
    ));
    story.until(&format!("n{leader} notifies: Committed"));
    story.expect_field(leader, "commit", "i2");
    story.say(format!(
        "Two of three nodes have entry 2. That is a majority, so n{leader} has committed it, and can answer \
         the client."
    ));
    story.settle().act("restart", down).until(&format!("n{down} saves Append"));
    story.settle().expect_field(down, "commit", "i2");
    story.say(format!(
        "n{down} has restarted, and the leader has sent it the missing entry. All logs are equal again."
    ));
    story
}

fn leader_cut_off() -> Story {
    let mut story = Story::new("Raft: a leader is cut off", "raft", 3);
    let old = story.until("is now Leader t1");
    story.settle();
    story.say(format!("n{old} leads term 1, and all logs are equal."));
    story.show(ENTRIES).act("isolate", old).act("write", old).settle();
    story.say(format!(
        "A partition has cut n{old} off. It has appended a client's write as entry 2, but its messages are \
         lost, so it cannot commit."
    ));
    let new = story.show(VOTES).until("is now Leader t2");
    story.say(format!(
        "The other two have missed the heartbeats, and elected n{new} for term 2. n{old} still takes itself \
         for the leader, but it has no majority."
    ));
    story.show(REPLICATION).settle().act("write", new).settle().expect_field(new, "commit", "i3");
    story.say(format!(
        "n{new} has committed its first entry and a new write. The logs now differ at index 2, where n{old} \
         still has its entry of term 1."
    ));
    story.act("heal", 0).until(&format!("n{old} saves Append"));
    story.settle().expect_field(old, "log", "[i1/t1, i2/t2, i3/t2]");
    story.say(format!(
        "The partition has healed, and n{new} has overwritten entry 2 of n{old}. That entry was never \
         committed, so no client relies on it."
    ));
    story
}

fn figure_8() -> Story {
    let mut story = Story::new("Raft: figure 8", "raft-by-hand", 5);
    story.expire(1).settle();
    story.say(
        "Is an entry safe once a majority has it? Figure 8 of the Raft paper shows that it is not. n1 leads \
         term 1. Watch index 2 of the logs.",
    );
    story.show(ENTRIES).act("split", 0b00011).act("write", 1).settle();
    story.say("(a) n1 has appended entry 2 in term 1. Because of a partition, only n2 has received it.");
    story.show(VOTES).act("crash", 1).expire(5).until("n5 is now Leader t2");
    story.say(
        "(b) n1 has crashed. n3 and n4 have elected n5 for term 2, and n5 has appended a different entry 2.",
    );
    story.settle_without("AppendEntries").act("crash", 5);
    story.act("restart", 1).act("split", 0b00111).campaign(1, 3).until("n1 is now Leader t3");
    story.say(
        "n5 has crashed before any node received its entry. n1 is back, the partition has moved, and n2 and \
         n3 have elected n1 for term 3.",
    );
    story.show(ENTRIES).settle_without("[Entry { term: t3").expire(1).settle_without("[Entry { term: t3");
    story.expect_field(3, "log", "[i1/t1, i2/t1]").expect_field(1, "commit", "i0");
    story.say(
        "(c) n1 has copied its old entry 2 to n3; the copies of entry 3 were lost. A majority has entry 2, \
         but n1 has not committed it: it is of an earlier term.",
    );
    story
        .show(VOTES)
        .act("crash", 1)
        .act("restart", 5)
        .act("heal", 0)
        .campaign(5, 4)
        .until("n5 is now Leader t4");
    story.say(
        "(d) n1 has crashed again, and n5 has won term 4. Its entry of term 2 made its log more recent than \
         those of the voters.",
    );
    story.show(ENTRIES).settle().expect_field(3, "log", "[i1/t1, i2/t2, i3/t4]");
    story.say(
        "n5 has overwritten entry 2, although a majority had it. That is why a leader counts copies only \
         for entries of its own term.",
    );
    story
}

fn paused_holder() -> Story {
    let mut story = Story::new("Locks: a paused holder", "lock", 3);
    let leader = story.until("is now Leader");
    story.settle();
    story.say(
        "Two clients share a store, and only one may write at a time. Three nodes keep the lock, which is \
         free.",
    );
    story.act("A-locks", leader).settle();
    story.say(
        "Client A has taken the lock, and received a fencing token. The ring around A is its lease of 3 \
         seconds.",
    );
    story.act("A-writes", leader).expect("store: accepts");
    story
        .say("A has sent its token with a write. The store has accepted the write, and remembers the token.");
    story.act("A-pauses", leader);
    (0..2).for_each(|_| _ = story.until(&format!("n{leader} wakes")));
    story.settle().act("B-locks", leader).settle().expect_field(leader, "waiters", "1");
    story.say(
        "A is paused, say by its garbage collector, while its lease runs down. B has asked for the lock, \
         and has to wait.",
    );
    story.until("client B: holds");
    story.settle();
    story.say(
        "The lease of A has run out. The cluster has granted the lock to B, with a higher token. A knows \
         nothing of this.",
    );
    story.act("B-writes", leader).expect("store: accepts");
    story.say("B has written. The store now remembers the higher token.");
    story.act("A-writes", leader).expect("store: refuses");
    story.say(
        "A has woken up and written, as if it still held the lock. No lock service can prevent that, but \
         the store has refused the old token.",
    );
    story
}

fn blocking() -> Story {
    let mut story = Story::new("Two-phase commit blocks", "commit", 3);
    story.show(&["Prepare", "Vote", "Decision", "DecisionRequest"]);
    story.settle().act("commit", 1).until("n1 -> n3");
    story.say(
        "A transaction has to commit on all three nodes or on none. n1 coordinates it. It has prepared its \
         own part, and asks the others to prepare.",
    );
    story.until("n3 -> n1");
    story.say(
        "n2 and n3 have logged that they are prepared, and vote yes. Now they are in doubt: they may \
         neither commit nor abort alone.",
    );
    story.until("delivered: Decision");
    story.say("All votes were yes. n1 has logged its decision to commit, and has sent it.");
    story.lose("Decision").act("crash", 1).settle();
    story.say("Both messages are lost, and n1 has crashed. Only its log has the decision.");
    // The first timer of each only begins the wait.
    story.expire(2).expire(3).expire(2).expect("DecisionRequest");
    story.settle().expire(3).settle().expect_field(2, "in doubt", "[n1.12]");
    story.say(
        "n2 and n3 have asked for the decision, in vain. They are a majority, but they hold their locks for \
         as long as n1 is down.",
    );
    story.act("restart", 1).until("n3 is now committed");
    story.settle();
    story.say(
        "n1 has restarted and sent the decision from its log, and all have committed. To avoid the wait, \
         replicate the coordinator.",
    );
    story
}

fn split() -> Story {
    let mut story = Story::new("Three-phase commit splits", "three-phase", 3);
    story.show(&["Prepare", "Prepared", "PreCommit", "PreCommitted", "Decision", "StateRequest"]);
    story.settle().act("commit", 1).until("n1 -> n3");
    story.say(
        "Three-phase commit adds a phase so that no node has to wait for a crashed coordinator. n1 has \
         begun a transaction.",
    );
    story.until("PreCommit");
    story.say(
        "All have voted yes, and n1 has sent PreCommit. A node that has this message may commit if the \
         others fall silent.",
    );
    story.lose("n1 -> n3").act("isolate", 3).settle();
    story.say(
        "PreCommit has reached n2, but a partition has cut n3 off. To each side, the other looks as if it \
         had crashed.",
    );
    story.until("n1 notifies: Decided");
    story.expect("commit: true");
    story.say("The timer of n1 has run out. n1 takes n3 for crashed, and has committed without it.");
    story.until("violates");
    story.say(
        "n3 has timed out too. It never saw PreCommit, so it has aborted what the others have committed. \
         Two-phase commit would have waited.",
    );
    story
}

fn two_proposers() -> Story {
    let mut story = Story::new("Paxos with two proposers", "register", 3);
    story.show(&["Prepare", "Promise", "Accept", "Accepted"]).act("write", 1).expect("Prepare");
    story.say(
        "The nodes agree on a list, and n1 wants to append 1. It asks the others to promise to ignore \
         ballots below b1.1: round 1 of node 1.",
    );
    story.until("Accept(");
    story.lose("Accept(").settle();
    story.say(
        "All have promised, and n1 has proposed [1]. But its messages are lost. Only n1 has accepted the \
         value, so it is not chosen.",
    );
    story.act("write", 2).expect("Prepare");
    story.say("Now n2 wants to append 2. It asks for promises for a higher ballot.");
    story.until("n3 -> n2");
    story.say("The others have promised. The promise of n1 carries [1], the value that n1 has accepted.");
    story.until("Accept(");
    story.expect("[1, 2]");
    story.say(
        "n2 cannot know whether [1] was chosen, so it has to build on that value. It has proposed [1, 2].",
    );
    story.settle();
    story.say(
        "A majority has accepted [1, 2], so that value is chosen. n1 still waits for answers to its own \
         proposal.",
    );
    story.expire(1).until("n1 notifies");
    story.expect_field(1, "value", "[1, 2]");
    story.say(
        "n1 has tried again with a higher ballot, and found its 1 in the list. The list stays [1, 2]: each \
         change is applied once.",
    );
    story
}

fn compensation() -> Story {
    let mut story = Story::new("A saga compensates", "saga", 3);
    let leader = story.until("is now Leader");
    let work = |story: &mut Story, result| {
        _ = story.act("claim-a-step", leader).settle().act(result, leader).settle()
    };
    story.settle().act("book-a-trip", leader).settle();
    story.say(
        "A trip needs a flight, a hotel and a car, from services that share no transaction. The cluster has \
         stored these steps as a saga.",
    );
    work(&mut story, "step-succeeds");
    story.say("A worker has claimed the first step, booked the flight, and reported that to the cluster.");
    work(&mut story, "step-succeeds");
    story.say("The hotel is booked too. The cluster keeps the progress, so another worker could take over.");
    work(&mut story, "step-fails");
    story.expect_field(leader, "trip 1", "Compensating");
    story.say(
        "No car is left, so the third step has failed. The saga is now compensating: it undoes the earlier \
         steps.",
    );
    work(&mut story, "step-succeeds");
    story.say("Compensations run in reverse order, so the worker has cancelled the hotel first.");
    work(&mut story, "step-succeeds");
    story.expect_field(leader, "trip 1", "Undone");
    story.say(
        "The flight is cancelled too, and the saga is undone. Unlike a transaction, it let others see a \
         trip that was half booked.",
    );
    story
}
