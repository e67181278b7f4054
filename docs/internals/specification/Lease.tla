-------------------------------- MODULE Lease --------------------------------
(* The leases of the lock service: leaders stamp entries with cluster time, *)
(* the table grants locks and ends sessions in entries, and a holder relies *)
(* on its lock by its own clock.                                            *)
(*                                                                          *)
(* Raft provides the log, so there are only committed entries, in order.    *)
(* Real time is the time of the fastest clock. The clock of a leader may be *)
(* slower by any amount, and that of a holder by one part in Drift. A reply *)
(* may reach a holder at any later time.                                    *)
EXTENDS Naturals, FiniteSets

CONSTANTS Session,
          Drift,
          Without       \* IDs of the rules that are switched off

VARIABLES \* An entry has an index, a cluster time, and the real time `at` of
          \* its stamp.
          last,         \* the last entry
          anchor,       \* the entry from which the leader counts
          leader,       \* "Elected", "Waiting" after a stamp, or "Running"
          \* Of the table:
          lease,        \* of each session
          held,         \* grants; each tolerates `limit` holders of its lock
          granted,      \* all grants that it has ever made
          \* Of the holders:
          relied,       \* grants, each with the real time at which that ends
          waived        \* sessions whose owners rely on no lease any more

clock   == <<last, anchor, leader>>
table   == <<lease, held, granted>>
holders == <<relied, waived>>
vars    == <<clock, table, holders>>

Off(rule) == rule \in Without
Max(a, b) == IF a > b THEN a ELSE b

Init ==
  /\ last = [index |-> 0, time |-> 0, at |-> 0]
  /\ anchor = [index |-> 0, time |-> 0, at |-> 0] /\ leader = "Elected"
  /\ lease = [s \in Session |->
                [state |-> "Unused", ttl |-> 0, expiresAt |-> 0, renewedAt |-> 0]]
  /\ held = {} /\ granted = {} /\ relied = {} /\ waived = {}

------------------------------------------------------------------------------
\* Leaders (rules 1 to 4 of cluster time in docs/internals/decisions.md)

\* A new leader has applied all stamps in its log, or only earlier ones.
\* Code: `on_role`, `on_applied`.
Elect(isCurrent) ==
  /\ leader' = "Elected" /\ anchor' = IF isCurrent THEN last ELSE anchor
  /\ UNCHANGED <<last, table, holders>>

\* It applies the first entry of its term.
\* Code: `on_role`.
Start ==
  /\ leader # "Running" /\ leader' = "Running"
  /\ anchor' = IF Off("clock.start") THEN anchor ELSE last
  /\ UNCHANGED <<last, table, holders>>

MayAddTime ==
  CASE leader = "Running" -> TRUE
    [] leader = "Elected" -> anchor = last \/ Off("clock.unlogged")
    [] leader = "Waiting" -> Off("clock.new-leader") \/ Off("clock.batch")

\* At real time r it stamps entry i with t: a time that the log has reached,
\* or the time that it has counted since its anchor.
\* Code: `stamp`, `propose_unlogged_time`, `on_applied`.
Stamp(i, t, r) ==
  LET time == IF Off("clock.monotonic") THEN t ELSE Max(t, last.time)
      entry == [index |-> i, time |-> time, at |-> r] IN
  /\ i > last.index /\ r >= last.at
  /\ \/ t <= Max(last.time, anchor.time)
     \/ MayAddTime /\ t <= anchor.time + (r - anchor.at)
  /\ last' = entry
  /\ anchor' = IF leader = "Running" THEN entry ELSE anchor
  /\ leader' = IF leader = "Running" THEN leader ELSE "Waiting"
  /\ UNCHANGED <<table, holders>>

------------------------------------------------------------------------------
\* The table applies the last entry: session s, lock l, token k

IsLive(s) == lease[s].state = "Open" /\ last.time < lease[s].expiresAt
Own(s, l) == {g \in held : g.session = s /\ g.lock = l}

\* A grant with a delay outlasts its session.
\* Code: `available_at`.
IsActive(g) ==
  \/ lease[g.session].state = "Open"
  \/ last.time < lease[g.session].expiresAt + g.delay /\ ~Off("lock.delay")

Extend(s, ttl) ==
  /\ lease' = [lease EXCEPT ![s] =
                 [state |-> "Open", ttl |-> ttl, renewedAt |-> last.at,
                  expiresAt |-> Max(lease[s].expiresAt, last.time + ttl)]]
  /\ UNCHANGED <<clock, held, granted, holders>>

\* Code: `open`, `renew`.
Open(s, ttl) == (lease[s].state = "Unused" \/ IsLive(s)) /\ Extend(s, ttl)
Renew(s) == IsLive(s) /\ Extend(s, lease[s].ttl)

\* A second grant to a session is an upgrade.
\* Code: `acquire`, `admits`, `grant`.
Grant(s, l, k, limit, delay) ==
  LET new == [session |-> s, lock |-> l, token |-> k,
              limit |-> limit, delay |-> delay]
      others == {g \in held : g.lock = l /\ g.session # s /\ IsActive(g)} IN
  /\ IsLive(s) /\ k = last.index
  /\ \A g \in Own(s, l) :
       IF limit < g.limit THEN s \in waived ELSE Off("lock.repeat")
  /\ Cardinality(others) < limit
  /\ \A g \in others : Cardinality(others) < g.limit \/ Off("lock.holders")
  /\ held' = (held \ Own(s, l)) \cup {new} /\ granted' = granted \cup {new}
  /\ UNCHANGED <<clock, lease, holders>>

\* Code: `find_grant`.
Replace(s, l, k, grants) ==
  /\ s \in waived /\ IsLive(s) /\ \E g \in Own(s, l) : g.token = k
  /\ k < last.index \/ Off("lock.release")
  /\ held' = (held \ Own(s, l)) \cup grants
  /\ UNCHANGED <<clock, lease, granted, holders>>

\* Code: `release`.
Release(s, l, k) == Replace(s, l, k, {})

\* Code: `update`.
Update(s, l, k, limit, delay) ==
  Replace(s, l, k,
    {[g EXCEPT !.limit = IF Off("lock.update") THEN limit ELSE Max(@, limit),
               !.delay = IF delay = 0 THEN @ ELSE delay] : g \in Own(s, l)})

\* The lease is over at once, and its grants have no delay.
\* Code: `close`, `waive_delays`.
Close(s) ==
  /\ s \in waived /\ IsLive(s)
  /\ lease' = [lease EXCEPT ![s].expiresAt = last.time]
  /\ held' = {IF g.session = s THEN [g EXCEPT !.delay = 0] ELSE g : g \in held}
  /\ UNCHANGED <<clock, granted, holders>>

\* No other action ends a session, and this one reads only cluster time.
\* Code: `tick`, `expire`, `close`.
End(s) ==
  /\ lease[s].state = "Open" /\ lease[s].expiresAt <= last.time
  /\ \A g \in held : g.session # s \/ g.token < last.index \/ Off("lock.once")
  /\ lease' = [lease EXCEPT ![s].state = "Ended", ![s].expiresAt = last.time]
  /\ UNCHANGED <<clock, held, granted, holders>>

------------------------------------------------------------------------------
\* The holder of session s

\* After this real time, even the slowest clock shows more than length - 1.
Slowest(length) == length + ((length - 1) \div (Drift - 1))
Margin(ttl) == IF Off("holder.drift") THEN 0 ELSE ttl \div Drift
OfOthers(s) == {r \in relied : r.grant.session # s}

\* It has a grant, and the reply to an Open or Renew that it sent at real time
\* `sent`. It relies on the lock for `length` on its own clock from then on.
\* Code: `on_renewed`, `on_reply`, `remaining`.
Rely(s, l, k, sent, length) ==
  LET grants == {g \in granted : g.session = s /\ g.lock = l /\ g.token = k} IN
  /\ s \notin waived /\ grants # {}
  /\ sent <= lease[s].renewedAt
  /\ length > 0 /\ length <= lease[s].ttl - Margin(lease[s].ttl)
  /\ relied' = OfOthers(s) \cup
       {[grant |-> g, until |-> sent + Slowest(length)] : g \in grants}
  /\ UNCHANGED <<clock, table, waived>>

\* It stops for good, before it asks the table to give up or change a grant.
\* Code: `become_closing`.
Waive(s) ==
  /\ waived' = waived \cup {s} /\ relied' = OfOthers(s)
  /\ UNCHANGED <<clock, table>>

------------------------------------------------------------------------------
\* Invariants

\* The grants in use when the last entry was stamped, which is before anybody
\* learns of it. The work of a holder may continue for the delay of its grant.
InUse ==
  {g \in held : lease[g.session].state = "Open"} \cup
  {r.grant : r \in {x \in relied : last.at < x.until + x.grant.delay}}

MutualExclusion ==
  \A g \in InUse :
    Cardinality({h.session : h \in {x \in InUse : x.lock = g.lock}}) <= g.limit

\* Tokens never fall, since they are indexes. Only sharers have the same one.
Fencing ==
  \A g \in granted : g.limit = 1 =>
    \A h \in granted :
      (h.lock = g.lock /\ h.token = g.token) => h.session = g.session

Safety == MutualExclusion /\ Fencing
==============================================================================
