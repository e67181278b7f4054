------------------------------ MODULE TwoPhase -------------------------------
(* One transaction of `two_phase`: presumed abort, read-only votes, commit  *)
(* in one phase, cooperative termination and heuristic decisions.           *)
(*                                                                          *)
(* A message stays in its set, so it may arrive late, twice or never. Hence *)
(* a participant that has forgotten the transaction may vote again, and its *)
(* votes have numbers. Its records are steps when they become durable.      *)
EXTENDS Naturals, FiniteSets

CONSTANTS Participant,
          Writer,       \* the others only read, and all their votes are 0
          Without       \* IDs of the rules that are switched off

VARIABLES \* Of the coordinator:
          reserved,     \* the ID is durable
          phase,
          counted,      \* the vote of each writer, or 0
          \* Of each participant, and durable:
          record,       \* the kind of its last record
          vote,         \* the number of its last vote
          remembers,    \* its application still knows that it has applied
          \* Its application: "Idle", "Locked", "Committing" or "Down".
          work,
          \* Messages:
          votes,        \* <<from, number>>
          noes,         \* from
          queries,      \* from
          decisions,    \* <<to, commit, number>>; an abort of 0 is about all
          acks,         \* <<from, commit>>
          \* History:
          outcomes,     \* that the client has got
          mixed,        \* heuristic aborts of which it has heard
          applied,      \* how often each participant has applied
          aborted,      \* writers that have aborted instead
          forced        \* decisions of operators: <<participant, commit>>

coordinator == <<reserved, phase, counted>>
client      == <<outcomes, mixed>>
disk        == <<record, vote, forced>>
application == <<work, remembers, applied, aborted>>
network     == <<votes, noes, queries, decisions, acks>>
vars        == <<coordinator, client, disk, application, network>>

Off(rule) == rule \in Without
Each(value) == [p \in Participant |-> value]
Forced == {f[1] : f \in forced}
IsOnePhase == Cardinality(Participant) = 1

Init ==
  /\ reserved = FALSE /\ phase = "Unused" /\ counted = Each(0)
  /\ record = Each("None") /\ vote = Each(0) /\ remembers = Each(FALSE)
  /\ work = Each("Idle") /\ applied = Each(0) /\ aborted = {} /\ forced = {}
  /\ votes = {} /\ noes = {} /\ queries = {} /\ decisions = {} /\ acks = {}
  /\ outcomes = {} /\ mixed = {}

------------------------------------------------------------------------------
\* The coordinator

Become(next) ==
  /\ phase' = next
  /\ UNCHANGED <<reserved, counted, client, disk, application, network>>
SendDecision(p, commit, v) ==
  /\ decisions' = decisions \cup {<<p, commit, v>>}
  /\ UNCHANGED <<coordinator, client, disk, application>>
  /\ UNCHANGED <<votes, noes, queries, acks>>

HasAllVotes == \A p \in Participant : <<p, counted[p]>> \in votes
IsCommitted == \/ phase \in {"Committed", "Concluded"}
               \/ phase = "Deciding" /\ Off("2pc.commit.durable")
IsComplete ==
  /\ IsCommitted
  /\ \A p \in Writer : <<p, TRUE>> \in acks \/ p \in mixed \/ Off("2pc.forget")

\* Code: `begin`.
Reserve ==
  /\ reserved' = TRUE
  /\ UNCHANGED <<phase, counted, client, disk, application, network>>

\* It asks all participants to prepare.
\* Code: `plan_output`.
Begin == phase = "Unused" /\ (reserved \/ Off("2pc.id")) /\ Become("Voting")

\* Code: `on_vote`.
Count(p, v) ==
  /\ phase = "Voting" /\ <<p, v>> \in votes
  /\ counted' = [counted EXCEPT ![p] = v]
  /\ UNCHANGED <<reserved, phase, client, disk, application, network>>

\* It writes the decision to commit, and that record becomes durable.
\* Code: `decide_commit`, `on_saved`.
Decide == phase = "Voting" /\ HasAllVotes /\ Become("Deciding")
Store == phase = "Deciding" /\ Become("Committed")

\* It needs no record if all have only read, or the only one has committed.
\* Code: `decide_commit`, `on_ack`.
Conclude ==
  /\ phase = "Voting"
  /\ \/ HasAllVotes /\ (Writer = {} \/ Off("2pc.commit.recorded"))
     \/ IsOnePhase /\ \A p \in Participant : <<p, TRUE>> \in acks
  /\ Become("Concluded")

\* After a no, a timeout, a wound or a cancellation. It writes no record.
\* Code: `abort`, `can_abort`.
Abort == phase = "Voting" /\ (IsOnePhase => noes # {}) /\ Become("Aborted")

\* It sends the decision about vote v, by itself or as an answer. A complete
\* transaction may have left its memory, and then counts as aborted.
\* Code: `complete`, `repeat_decision`, `on_unknown_transaction`.
Inform(p, commit, v) ==
  /\ IF commit
     THEN \/ IsCommitted /\ v = counted[p]
          \/ phase = "Unknown" /\ Off("2pc.presumed-abort")
     ELSE \/ phase \in {"Aborted", "Unknown"} \/ IsComplete
          \/ phase \in {"Deciding", "Committed"} /\ v \notin {0, counted[p]}
  /\ SendDecision(p, commit, v)

\* Code: `report_outcome`.
Report(commit) ==
  /\ IF commit THEN IsCommitted ELSE phase = "Aborted"
  /\ outcomes' = outcomes \cup {commit}
  /\ UNCHANGED <<coordinator, mixed, disk, application, network>>

\* Code: `on_ack`.
ReportMixed(p) ==
  /\ IsCommitted /\ <<p, FALSE>> \in acks
  /\ mixed' = mixed \cup {p}
  /\ UNCHANGED <<coordinator, outcomes, disk, application, network>>

\* An end record or a checkpoint removes the decision from its disk.
\* Code: `forget`, `write_checkpoint`.
Forget == phase = "Committed" /\ IsComplete /\ Become("Unknown")

\* It crashes, and keeps only its durable records.
\* Code: `replay_committed`, `start_incarnation`.
Restart ==
  Become(IF phase = "Committed" THEN phase
         ELSE IF reserved THEN "Unknown" ELSE "Unused")

------------------------------------------------------------------------------
\* The records of participant p

IsInDoubt(p) == record[p] \in {"Prepared", "ForcedCommit", "ForcedAbort"}
IsVacant(p) == record[p] \in {"None", "End"}
\* Of a forgotten transaction, it knows only that it may have seen it.
IsNew(p, rule) ==
  record[p] = "None" \/ (record[p] = "End" /\ (Off(rule) \/ Off("2pc.repeat")))

HasHeard(p, commit) == \E d \in decisions : d[1] = p /\ d[2] = commit
\* Code: `on_decision`.
IsDecided(p, commit, v) ==
  \/ <<p, commit, v>> \in decisions
  \/ ~commit /\ <<p, FALSE, 0>> \in decisions
  \/ Off("2pc.decision.vote") /\ HasHeard(p, commit)
IsReaderDone(p) ==
  p \notin Writer /\ (IsOnePhase \/ HasHeard(p, TRUE) \/ p \in Forced)

Write(p, kind) ==
  /\ record' = [record EXCEPT ![p] = kind]
  /\ UNCHANGED <<coordinator, client, work, applied, aborted, network>>
\* After such a record, the application may forget the transaction.
Finish(p, kind) ==
  /\ remembers' = [remembers EXCEPT ![p] = FALSE]
  /\ Write(p, kind) /\ UNCHANGED <<vote, forced>>

\* A decision may have released the locks while the record was on its way.
\* Code: `vote_prepared`, `prepared_record`.
Prepare(p, isFirst) ==
  /\ IF isFirst THEN IsNew(p, "2pc.repeat") ELSE IsVacant(p)
  /\ \/ work[p] = "Locked" \/ HasHeard(p, FALSE)
     \/ p \notin Writer /\ HasHeard(p, TRUE)
  /\ vote' = [vote EXCEPT ![p] = IF p \in Writer THEN @ + 1 ELSE 0]
  /\ Write(p, "Prepared") /\ UNCHANGED <<remembers, forced>>

\* It promises a peer in doubt that it will not vote yes.
\* Code: `on_decision_request`.
Refuse(p) ==
  queries \ {p} # {} /\ IsNew(p, "2pc.refuse.first") /\ Finish(p, "Refused")

\* An operator decides. A reader is just released.
\* Code: `decide_heuristically`.
Force(p, commit) ==
  /\ record[p] = "Prepared" /\ work[p] = "Locked"
  /\ Write(p, IF p \notin Writer THEN "Prepared"
              ELSE IF commit THEN "ForcedCommit" ELSE "ForcedAbort")
  /\ forced' = forced \cup {<<p, commit>>} /\ UNCHANGED <<vote, remembers>>

\* It keeps a commit of which the coordinator may not know.
\* Code: `retain`, `adopt_applied`.
Retain(p) == IsVacant(p) /\ applied[p] > 0 /\ Finish(p, "Retained")

\* An end record or a checkpoint forgets the transaction.
\* Code: `finish`, `release`, `forget_retained`.
End(p) ==
  /\ work[p] # "Committing"
  /\ CASE record[p] = "Prepared" ->
            \/ IsDecided(p, FALSE, vote[p]) \/ IsReaderDone(p)
            \/ IsDecided(p, TRUE, vote[p]) /\ remembers[p]
       [] record[p] = "ForcedCommit" ->
            remembers[p] /\ \E c \in BOOLEAN : IsDecided(p, c, vote[p])
       [] record[p] = "ForcedAbort" ->
            \/ IsDecided(p, FALSE, vote[p])
            \/ IsDecided(p, TRUE, vote[p]) /\ Off("2pc.heuristic.kept")
       [] record[p] \in {"Refused", "Retained"} -> HasHeard(p, FALSE)
       [] OTHER ->
            ~remembers[p] \/ HasHeard(p, FALSE) \/ Off("2pc.one-phase.capacity")
  /\ Finish(p, "End")

------------------------------------------------------------------------------
\* Its messages

Sends == UNCHANGED <<coordinator, client, disk, application, decisions>>
FirstVote(p) == IF p \in Writer THEN 1 ELSE 0

\* Code: `plan_transaction`, `vote_or_ack`.
VoteYes(p, v) ==
  /\ \/ v = vote[p] /\ IsInDoubt(p)
     \/ v = 0 /\ IsOnePhase /\ p \notin Writer /\ record[p] = "End"
     \/ /\ Off(IF p \in Writer THEN "2pc.vote.durable" ELSE "2pc.read.durable")
        /\ v = FirstVote(p) /\ work[p] = "Locked"
  /\ votes' = votes \cup {<<p, v>>}
  /\ Sends /\ UNCHANGED <<noes, queries, acks>>

\* The no of the only participant is the decision, so it has to last.
\* Code: `vote_abort`, `execute_request`.
VoteNo(p) ==
  /\ \/ ~IsOnePhase \/ record[p] = "End" \/ HasHeard(p, FALSE)
     \/ /\ Off("2pc.one-phase.no") \/ Off("2pc.one-phase.full")
        /\ record[p] = "None" /\ work[p] = "Idle" /\ ~remembers[p]
  /\ noes' = noes \cup {p}
  /\ Sends /\ UNCHANGED <<votes, queries, acks>>

\* It also acknowledges the commit of a vote that it has forgotten.
\* Code: `vote_or_ack`, `on_decision`.
Acknowledge(p, commit) ==
  /\ IF commit
     THEN \/ applied[p] > 0 /\ record[p] \in {"Retained", "End"}
          \/ \E d \in decisions :
               /\ d[1] = p /\ d[2]
               /\ p \notin Writer \/ ~IsInDoubt(p) \/ d[3] # vote[p]
     ELSE <<p, FALSE>> \in forced /\ record[p] \in {"ForcedAbort", "End"}
  /\ acks' = acks \cup {<<p, commit>>}
  /\ Sends /\ UNCHANGED <<votes, noes, queries>>

\* It asks its peers. It may ask the coordinator at any time.
\* Code: `on_resend_timer`.
Query(p) ==
  /\ IsInDoubt(p) /\ vote[p] = FirstVote(p)
  /\ queries' = queries \cup {p}
  /\ Sends /\ UNCHANGED <<votes, noes, acks>>

\* Peers speak only of first votes: a later one aborts even after a commit.
\* Code: `on_decision_request`, `remember_decision`.
Answer(p, q, commit, v) ==
  /\ q \in queries /\ (v = FirstVote(q) \/ (v = 0 /\ ~commit))
  /\ IsDecided(p, commit, FirstVote(p)) \/ (~commit /\ record[p] = "Refused")
  /\ SendDecision(q, commit, v)

------------------------------------------------------------------------------
\* Its application

Work(p, next) ==
  /\ work' = [work EXCEPT ![p] = next]
  /\ UNCHANGED <<coordinator, client, disk, network>>
OnlyWork(p, next) == Work(p, next) /\ UNCHANGED <<remembers, applied, aborted>>

\* It holds its locks, and agrees to commit.
\* Code: `on_prepare`, `execute_request`.
Agree(p) ==
  /\ phase # "Unused" /\ work[p] = "Idle" /\ ~remembers[p]
  /\ OnlyWork(p, "Locked")

\* It learns that it has to commit. After a crash it may have done so already.
\* Code: `commit`, `build_event`.
Commit(p) ==
  /\ p \in Writer
  /\ \/ record[p] = "ForcedCommit"
     \/ /\ work[p] = "Locked"
        /\ IF record[p] = "Prepared"
           THEN IsDecided(p, TRUE, vote[p]) \/ Off("2pc.heuristic.durable")
           ELSE IsOnePhase /\ IsNew(p, "2pc.one-phase.new")
  /\ OnlyWork(p, IF remembers[p] THEN "Idle" ELSE "Committing")

\* Code: the application's own, before `Request::Acknowledge`.
Apply(p) ==
  /\ work[p] = "Committing" /\ Work(p, "Idle")
  /\ applied' = [applied EXCEPT ![p] = @ + 1]
  /\ remembers' = [remembers EXCEPT ![p] = TRUE] /\ UNCHANGED aborted

\* It learns that it has nothing to commit. The only participant needs a
\* record first, or a late request could commit after a crash.
\* Code: `release`, `abort`, `build_event`.
Release(p) ==
  LET isFinal == p \in Writer /\ applied[p] = 0 IN
  /\ work[p] # "Committing" /\ record[p] # "ForcedCommit"
  /\ \/ record[p] \in {"Refused", "ForcedAbort"} \/ IsReaderDone(p)
     \/ IF IsInDoubt(p) THEN IsDecided(p, FALSE, vote[p])
        ELSE HasHeard(p, FALSE)
  /\ (IsOnePhase /\ p \in Writer /\ record[p] = "None") =>
       Off(IF work[p] = "Locked" THEN "2pc.one-phase.release"
           ELSE "2pc.one-phase.abort")
  /\ aborted' = IF isFinal THEN aborted \cup {p} ELSE aborted
  /\ Work(p, "Idle") /\ UNCHANGED <<remembers, applied>>

\* Code: `unrestored`.
Crash(p) == OnlyWork(p, "Down")

\* A heuristic decision is repeated instead, by Commit or Release.
\* Code: `replay`, `start_incarnation`.
Recover(p, locks) ==
  /\ work[p] = "Down"
  /\ IF locks THEN record[p] = "Prepared"
     ELSE ~IsInDoubt(p) \/ Off("2pc.recovery.locks")
  /\ OnlyWork(p, IF locks THEN "Locked" ELSE "Idle")

------------------------------------------------------------------------------
\* Invariants. An operator answers for the participants in `Forced`.

Agreement ==
  ~ /\ TRUE \in outcomes \/ \E p \in Writer \ Forced : applied[p] > 0
    /\ FALSE \in outcomes \/ aborted \ Forced # {}

AtMostOnce == \A p \in Writer \ Forced : applied[p] <= 1

\* A commit stays on the coordinator's disk until each writer has applied it,
\* or the client has heard that it has not.
Durability ==
  (TRUE \in outcomes /\ phase # "Committed") =>
    \A p \in Writer : applied[p] > 0 \/ p \in mixed

\* At the decision, all have agreed, and none serves without its locks.
Validity ==
  (phase = "Deciding" /\ Writer # {}) =>
    \A p \in Participant \ Forced : work[p] # "Idle"

Safety == Agreement /\ AtMostOnce /\ Durability /\ Validity
==============================================================================
