--------------------------- MODULE TwoPhaseModels ----------------------------
(* Behaviours of TwoPhase within bounds. Each .cfg chooses some actions.    *)
EXTENDS TwoPhase

CONSTANTS Repeating,  \* participants that prepare a second time
          Crashing,
          Actions

With(action) == action \in Actions
MayPrepare(p) == IF p \in Repeating THEN vote[p] < 2 ELSE record[p] = "None"

\* It counts the votes when all have voted, and answers only about real ones.
Coordinator ==
  \/ Reserve \/ Begin \/ Decide \/ Store \/ Conclude \/ Forget
  \/ With("Abort") /\ Abort
  \/ With("Restart") /\ phase # "Unused" /\ Restart
  \/ With("Report") /\ \E commit \in BOOLEAN : Report(commit)
  \/ {m[1] : m \in votes} = Participant /\ \E m \in votes : Count(m[1], m[2])
  \/ \E p \in Forced : ReportMixed(p)
  \/ \E p \in Participant :
       /\ IsOnePhase \/ ~IsVacant(p)
       /\ \E commit \in BOOLEAN : Inform(p, commit, vote[p])

Party(p) ==
  \/ IsVacant(p) /\ MayPrepare(p) /\ (Agree(p) \/ Prepare(p, FALSE))
  \/ VoteYes(p, IF vote[p] = 0 THEN FirstVote(p) ELSE vote[p])
  \/ Commit(p) \/ Apply(p)
  \/ (IsOnePhase \/ work[p] # "Idle") /\ Release(p)
  \/ (IsOnePhase \/ (~IsVacant(p) /\ work[p] = "Idle")) /\ End(p)
  \/ p \in Writer /\ \E commit \in BOOLEAN : Acknowledge(p, commit)
  \/ IsOnePhase /\ (VoteNo(p) \/ Retain(p))
  \/ p \in Crashing /\ (Crash(p) \/ \E locks \in BOOLEAN : Recover(p, locks))

\* Participant 1 is in doubt for too long.
Doubt ==
  \/ With("Force") /\ \E commit \in BOOLEAN : Force(1, commit)
  \/ /\ With("Query")
     /\ Query(1) \/ Refuse(2) \/ \E commit \in BOOLEAN : Answer(2, 1, commit, 1)

Next == Coordinator \/ Doubt \/ \E p \in Participant : Party(p)

\* Only a transaction that may commit needs its votes.
View == <<reserved, phase, client, disk, application, queries, decisions, acks,
          IF phase \in {"Aborted", "Unknown"} /\ reserved
          THEN <<>> ELSE counted,
          IF phase = "Voting" \/ ~reserved THEN <<votes, noes>> ELSE <<>>>>
==============================================================================
