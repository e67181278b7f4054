----------------------------- MODULE LeaseModels -----------------------------
(* Behaviours of Lease within bounds, with one lock and two sessions.       *)
EXTENDS Lease

CONSTANTS MaxIndex, MaxTime, Ttl, Limits, Delay, Actions

With(action) == action \in Actions

Leaders ==
  \/ Start
  \/ With("Elect") /\ \E isCurrent \in BOOLEAN : Elect(isCurrent)
  \/ /\ last.index < MaxIndex /\ (With("Elect") \/ leader = "Running")
     /\ \E r \in last.at..MaxTime : \E t \in 0..r : Stamp(last.index + 1, t, r)

\* Session 1 relies on its lock for as long as it may.
Holder ==
  \E g \in granted : Rely(1, 1, g.token, lease[1].renewedAt, Ttl - Margin(Ttl))

\* Session 1 takes the lock in the first entry, and session 2 after its end.
Expiry ==
  IF lease[1].state = "Ended"
  THEN Holder \/ Open(2, Ttl) \/ Grant(2, 1, last.index, 1, 0)
       \/ (Delay > 0 /\ lease[2].state = "Unused" /\ Leaders)
  ELSE IF granted = {} THEN Open(1, Ttl) \/ Grant(1, 1, 0, 1, Delay)
  ELSE Leaders \/ Renew(1) \/ End(1)

\* Both sessions send any command.
Commands ==
  \/ Leaders \/ Holder
  \/ \E s \in Session :
       \/ Open(s, Ttl) \/ Waive(s) \/ Close(s) \/ End(s)
       \/ \E limit \in Limits : Grant(s, 1, last.index, limit, Delay)
       \/ \E g \in Own(s, 1) :
            \/ Release(s, 1, g.token)
            \/ \E limit \in Limits : Update(s, 1, g.token, limit, Delay)
==============================================================================
