--------------------------------- MODULE lease ---------------------------------
(*
Leases: the holder's deadline passes before the store can end the lease.
`docs/contributors/protocols/lease.md` describes the protocol in prose.

  time     Modelled as the ages of events, capped at Ttl.
  Ttl      The shortest real time that a ttl can last on a store member's clock.
  Trust    The longest real time that the holder's share of a ttl can last on its clock.
           With clock rates within 2.5 %, 0.95 ttl lasts at most 0.9744 ttl, and a ttl at
           least 0.9756. So Trust <= Ttl, which is the only assumption about clocks.
  frozen   A holder that takes no step. Its router reads the deadline page and then the
           clock before each response, so the holder acts exactly while `left` is above 0.

The store is Raft with full logs but no messages. Entries reach members one by one, a
deposed leader may not know it, and uncommitted entries can be replaced. The log contains
no times: each member timestamps an entry when it appends it.

With InMemory, a leader may also confirm a renewal through a round of heartbeats. It chooses
freely between both ways, which covers a cluster that reaches the feature level at any moment.
Changes of the membership are not modelled.
*)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
    Member,     \* the store's voters
    Ttl, Trust,
    EntryMax, TermMax, RestartMax, AskMax,
    MayRelease, \* whether the holder may release its lease early
    MayAdopt,   \* whether a restarted holder may renew the lease after its old deadline
    InMemory,   \* whether renewals may be confirmed without a log entry
    Broken      \* rules that are disabled

VARIABLES
    log,        \* member -> entries: [term, kind, ask, saw]; the first is the grant
    ages,       \* member -> how long ago it appended each of them
    seen,       \* member -> the highest term that it knows
    leads,      \* member -> the term in which it believes it is leader, or 0
    committed,  \* the committed log
    asks,       \* how long ago each renewal was sent
    arriving,   \* renewals that have not reached the store
    answers,    \* confirmations of renewals that have not reached the holder
    left,       \* the time for which the holder may still act
    released,   \* the state of the release: "no", "asked" or "done"
    restarts,
    noted,      \* member -> how long ago it learned of a renewal in memory
    rounds      \* renewals that heartbeats are confirming: [leader, term, ask, heard]

memory == <<noted, rounds>>
vars == <<log, ages, seen, leads, committed, asks, arriving, answers, left, released, restarts,
          noted, rounds>>

On(rule) == rule \notin Broken
Max(a, b) == IF a > b THEN a ELSE b
Minus(a, b) == IF a > b THEN a - b ELSE 0
IsMajority(members) == 2 * Cardinality(members) > Cardinality(Member)

Renewals(entries, before) == {i \in 1..before : entries[i].kind = "renew"}
\* The last renewal among the first entries; the grant counts as one.
LastRenewal(entries, before) ==
    CHOOSE i \in Renewals(entries, before) : \A j \in Renewals(entries, before) : j <= i

\* An expiry names the renewal that it is based on, and is ignored after a later renewal.
Ends(entries, i) ==
    \/ entries[i].kind = "revoke"
    \/ /\ entries[i].kind = "expire"
       /\ entries[i].saw = LastRenewal(entries, i) \/ ~On("end-names-its-renewal")
HasEnded(entries, before) == \E i \in 1..before : Ends(entries, i)

Common(s, t) == CHOOSE n \in 0..Len(s) :
    /\ n <= Len(t) /\ \A i \in 1..n : s[i] = t[i]
    /\ n < Len(s) /\ n < Len(t) => s[n + 1] # t[n + 1]
Holds(m, entries) == Len(log[m]) >= Len(entries) /\ SubSeq(log[m], 1, Len(entries)) = entries

Entry(term, kind, ask, saw) == [term |-> term, kind |-> kind, ask |-> ask, saw |-> saw]

-------------------------------------------------------------------------------
Init ==
    /\ log = [m \in Member |-> <<Entry(1, "renew", 0, 0)>>]
    /\ ages = [m \in Member |-> <<0>>]
    /\ seen = [m \in Member |-> 1]
    /\ \E first \in Member : leads = [m \in Member |-> IF m = first THEN 1 ELSE 0]
    /\ committed = <<Entry(1, "renew", 0, 0)>>
    /\ asks = <<>>
    /\ arriving = {}
    /\ answers = {}
    /\ left = Trust
    /\ released = "no"
    /\ restarts = 0
    /\ noted = [m \in Member |-> Ttl]
    /\ rounds = {}

Older(age) == IF age < Ttl THEN age + 1 ELSE age

\* Time passes only until the holder's deadline, since the holder does not act after it.
Tick ==
    /\ left > 0
    /\ ages' = [m \in Member |-> [i \in 1..Len(ages[m]) |-> Older(ages[m][i])]]
    /\ asks' = [i \in 1..Len(asks) |-> Older(asks[i])]
    /\ left' = left - 1
    /\ noted' = [m \in Member |-> Older(noted[m])]
    /\ UNCHANGED <<log, seen, leads, committed, arriving, answers, released, restarts, rounds>>

-------------------------------------------------------------------------------
\* The holder

\* Every attempt, a retry included, is a new renewal.
Ask ==
    /\ (left > 0 \/ MayAdopt) /\ released = "no" /\ Len(asks) < AskMax
    /\ asks' = Append(asks, 0)
    /\ arriving' = arriving \cup {Len(asks) + 1}
    /\ UNCHANGED <<log, ages, seen, leads, committed, answers, left, released, restarts>>

\* A confirmed renewal counts from the moment at which that attempt was sent.
Hear == \E ask \in answers :
    LET share == Trust + (IF On("fence-comes-before-the-end") THEN 0 ELSE 1)
        mine == IF On("counts-from-the-send") THEN Minus(share, asks[ask]) ELSE share
        isIgnored == IF released = "no" THEN left = 0 /\ ~MayAdopt ELSE On("release-is-final")
    IN
    /\ answers' = answers \ {ask}
    /\ left' = IF isIgnored THEN left ELSE Max(left, mine)
    /\ UNCHANGED <<log, ages, seen, leads, committed, asks, arriving, released, restarts>>

\* The holder closes its deadline page and stops acting before it releases the lease.
Release ==
    /\ MayRelease /\ released = "no" /\ left > 0
    /\ released' = "asked"
    /\ left' = IF On("closed-before-it-is-released") THEN 0 ELSE left
    /\ UNCHANGED <<log, ages, seen, leads, committed, asks, arriving, answers, restarts>>

-------------------------------------------------------------------------------
\* The store

AppendTo(m, entry) ==
    /\ Len(log[m]) < EntryMax
    /\ log' = [log EXCEPT ![m] = Append(@, entry)]
    /\ ages' = [ages EXCEPT ![m] = Append(@, 0)]

\* A renewal reaches a member that believes it is leader. It is confirmed once it is applied.
Renew(m) == \E ask \in arriving :
    /\ leads[m] # 0
    /\ AppendTo(m, Entry(leads[m], "renew", ask, 0))
    /\ arriving' = arriving \ {ask}
    /\ answers' = IF On("answered-when-applied") THEN answers ELSE answers \cup {ask}
    /\ UNCHANGED <<seen, leads, committed, asks, left, released, restarts>>

Revoke(m) ==
    /\ leads[m] # 0 /\ released = "asked"
    /\ released' = "done"
    /\ AppendTo(m, Entry(leads[m], "revoke", 0, 0))
    /\ UNCHANGED <<seen, leads, committed, asks, arriving, answers, left, restarts>>

\* The ttl has passed since this member's timestamp of the last renewal that it applied. The member
\* may be behind in applying.
Expire(m) == \E applied \in 1..Len(committed) :
    LET renewal == LastRenewal(log[m], applied) IN
    /\ leads[m] # 0 /\ applied <= Len(log[m])
    /\ ages[m][renewal] >= Ttl /\ noted[m] >= Ttl
    /\ AppendTo(m, Entry(leads[m], "expire", 0, renewal))
    /\ UNCHANGED <<seen, leads, committed, asks, arriving, answers, left, released, restarts>>

\* A member receives the leader's next entry, which replaces conflicting entries and their
\* timestamps.
Replicate(l, m) ==
    LET common == Common(log[m], log[l]) IN
    /\ l # m /\ leads[l] # 0 /\ seen[m] <= leads[l]
    /\ common < Len(log[l])
    /\ log' = [log EXCEPT ![m] = Append(SubSeq(@, 1, common), log[l][common + 1])]
    /\ ages' = [ages EXCEPT ![m] = Append(SubSeq(@, 1, common), 0)]
    /\ seen' = [seen EXCEPT ![m] = leads[l]]
    /\ leads' = [leads EXCEPT ![m] = IF leads[l] > seen[m] THEN 0 ELSE @]
    /\ UNCHANGED <<committed, asks, arriving, answers, left, released, restarts>>

\* An entry of the leader's own term is on a majority, so it is applied. Renewals are confirmed
\* unless the lease has ended.
Commit(l) == \E i \in 2..Len(log[l]) :
    LET entries == SubSeq(log[l], 1, i) IN
    /\ leads[l] # 0 /\ log[l][i].term = leads[l]
    /\ IsMajority({m \in Member : Holds(m, entries)})
    /\ committed' = IF Len(committed) < i THEN entries ELSE committed
    /\ answers' = answers \cup {log[l][j].ask : j \in {k \in 2..i :
            log[l][k].kind = "renew" /\ log[l][k].term = leads[l] /\ ~HasEnded(log[l], k)}}
    /\ committed' # committed \/ answers' # answers
    /\ UNCHANGED <<log, ages, seen, leads, asks, arriving, left, released, restarts>>

\* A leader begins its term with an empty entry. Only renewals in memory depend on that.
Begin(m) ==
    /\ InMemory /\ leads[m] > log[m][Len(log[m])].term
    /\ AppendTo(m, Entry(leads[m], "empty", 0, 0))
    /\ UNCHANGED <<seen, leads, committed, asks, arriving, answers, left, released, restarts>>

\* The leader notes a renewal and starts a round of heartbeats, unless an expiry is in its log.
Note(m) == \E ask \in arriving :
    /\ InMemory /\ leads[m] # 0
    /\ On("noted-after-own-entry") => \E i \in 1..Len(committed) : committed[i].term = leads[m]
    /\ On("expiry-orders-renewals") =>
            \A i \in 1..Len(log[m]) : log[m][i].kind = "expire" => ~Ends(log[m], i)
    /\ noted' = [noted EXCEPT ![m] = 0]
    /\ rounds' = rounds \cup {[leader |-> m, term |-> leads[m], ask |-> ask, heard |-> {m}]}
    /\ arriving' = arriving \ {ask}
    /\ UNCHANGED <<log, ages, seen, leads, committed, asks, answers, left, released, restarts>>

\* A member notes the renewal before it answers the heartbeat. Its log may be behind.
Beat(m) == \E round \in rounds :
    /\ m \notin round.heard /\ seen[m] <= round.term
    /\ noted' = [noted EXCEPT ![m] = IF On("noted-before-answered") THEN 0 ELSE @]
    /\ rounds' = (rounds \ {round}) \cup {[round EXCEPT !.heard = @ \cup {m}]}
    /\ seen' = [seen EXCEPT ![m] = round.term]
    /\ leads' = [leads EXCEPT ![m] = IF round.term > seen[m] THEN 0 ELSE @]
    /\ UNCHANGED <<log, ages, committed, asks, arriving, answers, left, released, restarts>>

Confirm == \E round \in rounds :
    /\ leads[round.leader] = round.term
    /\ On("confirmed-by-a-majority") => IsMajority(round.heard)
    /\ answers' = answers \cup {round.ask}
    /\ rounds' = rounds \ {round}
    /\ UNCHANGED <<log, ages, seen, leads, committed, asks, arriving, left, released, restarts, noted>>

IsUpToDate(m, than) ==
    LET last(n) == log[n][Len(log[n])].term IN
    \/ last(m) > last(than)
    \/ last(m) = last(than) /\ Len(log[m]) >= Len(log[than])

\* The old leader does not learn of the election unless it votes. Votes carry the ages of notes.
Elect(m) == \E voters \in SUBSET Member :
    LET term == seen[m] + 1
        youngest == CHOOSE v \in voters : \A w \in voters : noted[v] <= noted[w]
    IN
    /\ term <= TermMax
    /\ m \in voters /\ IsMajority(voters)
    /\ \A v \in voters : seen[v] < term /\ IsUpToDate(m, v)
    /\ seen' = [v \in Member |-> IF v \in voters THEN term ELSE seen[v]]
    /\ leads' = [v \in Member |-> IF v = m THEN term ELSE IF v \in voters THEN 0 ELSE leads[v]]
    /\ noted' = [noted EXCEPT ![m] = IF On("votes-carry-ages") THEN noted[youngest] ELSE @]
    /\ UNCHANGED <<log, ages, committed, asks, arriving, answers, left, released, restarts, rounds>>

\* Timestamps are only in memory. After a restart, every entry counts as just appended, and every
\* lease as just noted.
Restart(m) ==
    /\ restarts < RestartMax
    /\ restarts' = restarts + 1
    /\ leads' = [leads EXCEPT ![m] = 0]
    /\ ages' = [ages EXCEPT ![m] =
                    [i \in 1..Len(@) |-> IF On("restart-stamps-anew") THEN 0 ELSE Ttl]]
    /\ noted' = [noted EXCEPT ![m] = IF InMemory /\ On("restart-notes-anew") THEN 0 ELSE Ttl]
    /\ UNCHANGED <<log, seen, committed, asks, arriving, answers, left, released, rounds>>

\* The steps that leave the renewals in memory alone.
Step ==
    \/ Ask \/ Hear \/ Release
    \/ \E m \in Member :
        \/ Renew(m) \/ Revoke(m) \/ Expire(m) \/ Commit(m) \/ Begin(m)
        \/ \E l \in Member : Replicate(l, m)

Next ==
    \/ Step /\ UNCHANGED memory
    \/ Tick \/ Confirm
    \/ \E m \in Member : Note(m) \/ Beat(m) \/ Elect(m) \/ Restart(m)

Spec == Init /\ [][Next]_vars

-------------------------------------------------------------------------------
\* Once the lease has ended in the store, its holder no longer acts.
FencedBeforeReplaced == HasEnded(committed, Len(committed)) => left = 0

\* The newest leader has every committed entry.
CommittedStands == \A m \in Member :
    leads[m] # 0 /\ (\A n \in Member : seen[n] <= leads[m]) => Holds(m, committed)

\* Prunes the search: a holder whose deadline passed without a release acts again only if it adopts.
IsWorthALook == left > 0 \/ released # "no" \/ MayAdopt
===============================================================================
