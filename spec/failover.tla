------------------------------- MODULE failover -------------------------------
(*
The promotion rules: which node may become primary, which acknowledgements count, and
when a client may be answered. `docs/contributors/protocols/failover.md` describes them in prose and
names the functions behind each action. D is the durability record.

  store       Linearizable. A transaction's comparisons are the guard of its action.
  lease       Can end at any moment (`LeaseEnds`), and its former holder may keep running
              indefinitely. Nothing here depends on clocks; `lease.tla` models them.
  frozen      Any process may take no step for a while.
  down        The same as frozen. Memory is lost at the `Restart` step.
  replicas    Pull a source's log one record at a time. As in MariaDB, the source counts
              every acknowledgement without consulting D. Replicas outside D are kept from
              acknowledging by their own setting, by lockouts, and by the order of the two.

`Broken` names disabled rules. Disabling any rule must violate an invariant.
*)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
    Node,              \* the data nodes
    None,              \* no node, or no value
    Acks,              \* required acknowledgements (k)
    MayDegrade,        \* on_timeout = "degrade"
    DegradedMayLose,   \* degrade_failover = "lossy"
    FirstMembers,      \* sizes that the first sync set may have
    EpochMax, WriteMax, RecordMax, CrashMax, WipeMax, LifeMax,
    Idle,              \* actions that are disabled to keep the state space small
    Broken             \* rules that are disabled

VARIABLES
    \* the store
    winners,    \* epoch -> its winner: [node, life]; `cluster/epoch` is its length
    held,       \* whether the last winner's primary record exists
    durs,       \* revision -> durability record; the last one, D, is in effect
    seals,      \* node -> its published seal, or None
    swaps,      \* swaps that were sent and may still be applied
    offer,      \* a planned hand-over: [epoch, target, length], or None
    \* each node, durable
    log,        \* records <<epoch, write>>; write 0 is the epoch row
    life,       \* incarnation
    refuses,    \* the sealed epoch: sources of older epochs are refused
    cut,        \* whether the log was truncated since this node was primary
    excluded,   \* the replicas that this node locks out
    \* each node, in memory
    leads,      \* the epoch that its server is primary of, or 0
    access,     \* whether writes are enabled: "closed", "open" or "offered"
    waits,      \* how many acknowledgements a commit waits for
    got,        \* got[p][n]: how much of p's log n has acknowledged
    change,     \* a pending change of D: [new, base, mark, sent], or None
    source,     \* its replication source: [node, epoch, acks], or None
    acted,      \* the epoch and the revision of D by which it last acted
    \* history, for the invariants and the bounds
    wrote,      \* how many writes clients sent
    acked,      \* writes acknowledged to clients under a policy that allows no loss
    lost,       \* a lossy failover took place: rule 6
    crashes, wipes

store == <<winners, held, durs, seals, swaps, offer>>
disk == <<log, life, refuses, cut, excluded>>
server == <<leads, access, waits, got, change>>
promises == <<wrote, lost>>
faults == <<crashes, wipes>>
vars == <<store, disk, server, source, acted, wrote, acked, lost, faults>>

-------------------------------------------------------------------------------
\* Helpers

On(rule) == rule \notin Broken
Max(a, b) == IF a > b THEN a ELSE b
Nodes(members) == {m[1] : m \in members}
Self(n) == <<n, life[n]>>

epoch == Len(winners)
holder == winners[epoch].node
rev == Len(durs)
D == durs[rev]

IsCurrent(p) == held /\ holder = p /\ leads[p] = epoch
Revisions(e) == {r \in 1..rev : durs[r].epoch = e}
HasOwn(e) == Revisions(e) # {}
OwnRevision(e) == CHOOSE r \in Revisions(e) : \A s \in Revisions(e) : s <= r
Own(e) == durs[OwnRevision(e)]

Row(e) == <<e, 0>>
Holds(n, record) == \E i \in 1..Len(log[n]) : log[n][i] = record
IsPrefix(s, t) == Len(s) <= Len(t) /\ s = SubSeq(t, 1, Len(s))
Common(s, t) == CHOOSE i \in 0..Len(s) :
    /\ IsPrefix(SubSeq(s, 1, i), t)
    /\ \A j \in 0..Len(s) : IsPrefix(SubSeq(s, 1, j), t) => j <= i

\* A position: (epoch of the last record, sequence).
End(n) == IF log[n] = <<>> THEN <<0, 0>> ELSE <<log[n][Len(log[n])][1], Len(log[n])>>
IsBehind(p, q) ==
    IF On("position-has-its-epoch")
    THEN p[1] < q[1] \/ (p[1] = q[1] /\ p[2] < q[2])
    ELSE p[2] < q[2]

Follows(n, p, e) == source[n] # None /\ source[n].node = p /\ source[n].epoch = e
\* The replica acknowledges now, or will when it reconnects.
IsSwitchedOn(n) == source[n] # None /\ source[n].acks
\* Whether its status reports that. With the rule disabled, a locked-out replica reports no.
ShowsAcks(p, n) == IsSwitchedOn(n) /\ (On("locked-out-is-not-silent") \/ n \notin excluded[p])
\* The replica has durably recorded epoch e and does not acknowledge under an older record.
IsToldSilently(p, n, e) ==
    /\ acted[n].epoch = e
    /\ refuses[n] >= e \/ ~On("follower-notes")
    /\ ~ShowsAcks(p, n)

\* Whether the record names this incarnation of n. With the rule disabled, its name is enough.
Names(d, n) == IF On("lives-are-told-apart") THEN Self(n) \in d.members ELSE n \in Nodes(d.members)

Forgotten == [n \in Node |-> 0]
Unknown == [epoch |-> 0, primary |-> <<None, 0>>, acks |-> 0, members |-> {}, lossy |-> FALSE]
Nothing == [epoch |-> 0, rev |-> 0]

-------------------------------------------------------------------------------
\* Initial state: one node is primary of epoch 1 and accepts writes.

First(p, members) ==
    /\ winners = <<[node |-> p, life |-> 1]>>
    /\ held = TRUE
    /\ durs = <<[epoch |-> 1, primary |-> <<p, 1>>, acks |-> Acks,
                 members |-> {<<n, 1>> : n \in members}, lossy |-> Acks = 0]>>
    /\ seals = [n \in Node |-> None]
    /\ swaps = {}
    /\ offer = None
    /\ log = [n \in Node |-> <<Row(1)>>]
    /\ life = [n \in Node |-> 1]
    /\ refuses = [n \in Node |-> 1]
    /\ cut = [n \in Node |-> FALSE]
    /\ excluded = [n \in Node |-> {}]
    /\ leads = [n \in Node |-> IF n = p THEN 1 ELSE 0]
    /\ access = [n \in Node |-> IF n = p THEN "open" ELSE "closed"]
    /\ waits = [n \in Node |-> IF n = p THEN Acks ELSE 0]
    /\ got = [n \in Node |-> Forgotten]
    /\ change = [n \in Node |-> None]
    /\ source = [n \in Node |->
                    IF n = p THEN None ELSE [node |-> p, epoch |-> 1, acks |-> n \in members]]
    /\ acted = [n \in Node |-> [epoch |-> 1, rev |-> 1]]
    /\ wrote = 0
    /\ acked = {}
    /\ lost = FALSE
    /\ crashes = 0
    /\ wipes = 0

Init == \E p \in Node : \E members \in SUBSET (Node \ {p}) :
    Cardinality(members) \in FirstMembers /\ First(p, members)

-------------------------------------------------------------------------------
\* Client writes and replication

\* The primary appends a client's write durably. A write to a former primary is equivalent to one
\* just before its lease ended, so only that order is modelled, here and below.
Write(p) ==
    /\ IsCurrent(p) /\ access[p] = "open" /\ wrote < WriteMax
    /\ wrote' = wrote + 1
    /\ log' = [log EXCEPT ![p] = Append(@, <<leads[p], wrote + 1>>)]
    /\ UNCHANGED <<store, life, refuses, cut, excluded, server, source, acted, lost, faults>>

\* Rule 1. A write counts as acknowledged as soon as the primary may answer, which is the worst
\* case. A former primary also acknowledges until its writes are disabled.
Acknowledged == UNION {{log[p][i] : i \in {j \in 1..Len(log[p]) :
    /\ log[p][j][2] # 0
    /\ \/ /\ log[p][j][1] = leads[p] /\ access[p] # "closed"
          /\ Cardinality({n \in Node : got[p][n] >= j}) >= waits[p]
          /\ ~(HasOwn(leads[p]) /\ Own(leads[p]).lossy)
       \/ /\ ~On("waiting-commits-are-not-released")
          /\ log[p][j][1] < leads[p] /\ winners[log[p][j][1]].node = p}} : p \in Node}

\* A replica durably receives its source's next record, and acknowledges it if enabled. It
\* reconnects to a source that has restarted, unless it is locked out.
Receive(n) ==
    /\ source[n] # None
    /\ LET p == source[n].node IN
        /\ n \notin excluded[p]
        /\ IsPrefix(log[n], log[p]) /\ Len(log[n]) < Len(log[p])
        /\ log' = [log EXCEPT ![n] = Append(@, log[p][Len(@) + 1])]
        /\ got' = IF source[n].acks /\ leads[p] # 0
                  THEN [got EXCEPT ![p][n] = Max(@, Len(log[n]) + 1)] ELSE got
    /\ UNCHANGED <<store, life, refuses, cut, excluded, leads, access, waits, change, source, acted,
                   promises, faults>>

-------------------------------------------------------------------------------
\* Restarts and disk loss

ForgetServer(n) ==
    /\ leads' = [leads EXCEPT ![n] = 0]
    /\ access' = [access EXCEPT ![n] = "closed"]
    /\ waits' = [waits EXCEPT ![n] = 0]
    /\ got' = [got EXCEPT ![n] = Forgotten]
    /\ change' = [change EXCEPT ![n] = None]
    /\ source' = [source EXCEPT ![n] = None]

\* The lease expires or is released. Pending transactions that compare the primary record now fail.
NoRecord ==
    /\ held' = FALSE
    /\ swaps' = {}
    /\ offer' = None

\* A crash, a kill by the guard or a step down closes the deadline page and clears memory. The lease
\* ends in the same step, since nothing can use it afterwards. Real servers remember which replicas
\* are locked out. The model forgets them, which allows more behaviours.
Restart(n) ==
    /\ \/ leads[n] # 0 /\ UNCHANGED crashes
       \/ source[n] # None /\ crashes < CrashMax /\ crashes' = crashes + 1
    /\ ForgetServer(n)
    /\ excluded' = [excluded EXCEPT ![n] = {}]
    /\ IF IsCurrent(n) THEN NoRecord ELSE UNCHANGED <<held, swaps, offer>>
    /\ UNCHANGED <<winners, durs, seals, log, life, refuses, cut, acted, promises, wipes>>

\* The disk is lost, including the node's persisted state.
Wipe(n) ==
    /\ wipes < WipeMax
    /\ wipes' = wipes + 1
    /\ ForgetServer(n)
    /\ log' = [log EXCEPT ![n] = <<>>]
    /\ life' = [life EXCEPT ![n] = @ + 1]
    /\ refuses' = [refuses EXCEPT ![n] = 0]
    /\ cut' = [cut EXCEPT ![n] = FALSE]
    /\ excluded' = [excluded EXCEPT ![n] = {}]
    /\ acted' = [acted EXCEPT ![n] = Nothing]
    /\ IF IsCurrent(n) THEN NoRecord ELSE UNCHANGED <<held, swaps, offer>>
    /\ UNCHANGED <<winners, durs, seals, promises, crashes>>

\* A primary's agent restarts and adopts its server. The previous agent may have sent a swap, so
\* this one writes D again, which makes the comparison of any such swap fail.
Adopt(p) ==
    /\ IsCurrent(p) /\ HasOwn(epoch)
    /\ change[p] # None /\ change[p].new # D
    /\ IF On("adoption-settles-swaps")
       THEN /\ change' = [change EXCEPT ![p] =
                            [new |-> D, base |-> rev, mark |-> 0, sent |-> TRUE]]
            /\ swaps' = swaps \cup {[epoch |-> epoch, base |-> rev, new |-> D]}
       ELSE /\ change' = [change EXCEPT ![p] = None]
            /\ UNCHANGED swaps
    /\ UNCHANGED <<winners, held, durs, seals, offer, disk, leads, access, waits, got, source, acted,
                   promises, faults>>

-------------------------------------------------------------------------------
\* There is no primary record: rules 4, 5 and 6

\* The lease can end at any moment, without its holder knowing.
LeaseEnds ==
    /\ held
    /\ NoRecord
    /\ change' = [n \in Node |-> None]
    /\ UNCHANGED <<winners, durs, seals, disk, leads, access, waits, got, source, acted, promises, faults>>

\* Rule 4: persist the seal, stop receiving, and publish. These are one step here, because anything
\* that happens between them could also happen before them. Earlier plans are refused from now on.
Seal(n) ==
    LET seal == [epoch |-> epoch + 1, life |-> life[n], at |-> End(n)] IN
    /\ ~held /\ epoch < EpochMax
    /\ leads[n] = 0 /\ log[n] # <<>> /\ seals[n] # seal
    /\ refuses[n] <= epoch + 1
    /\ refuses' = IF On("seal-is-noted") THEN [refuses EXCEPT ![n] = epoch + 1] ELSE refuses
    /\ source' = IF On("old-sender-is-refused") THEN [source EXCEPT ![n] = None] ELSE source
    /\ acted' = IF On("seal-is-noted") THEN [acted EXCEPT ![n] = Nothing] ELSE acted
    /\ seals' = [seals EXCEPT ![n] = seal]
    /\ UNCHANGED <<winners, held, durs, swaps, offer, log, life, cut, excluded, server, promises,
                   faults>>

Counts(n) ==
    /\ seals[n] # None
    /\ seals[n].epoch = epoch + 1 \/ ~On("seal-counts-for-its-epoch")
    /\ IF On("lives-are-told-apart")
       THEN <<n, seals[n].life>> \in D.members ELSE n \in Nodes(D.members)
IsBest(n, among) == \A m \in among : ~IsBehind(seals[n].at, seals[m].at)
IsSealed(n) ==
    /\ seals[n] # None
    /\ seals[n].epoch = epoch + 1
    /\ seals[n].life = life[n] \/ ~On("lives-are-told-apart")

Win(n) ==
    /\ winners' = Append(winners, [node |-> n, life |-> life[n]])
    /\ held' = TRUE
    /\ swaps' = {}
    /\ offer' = None
    \* Seals for other epochs are never read again.
    /\ seals' = IF On("seal-counts-for-its-epoch") THEN [m \in Node |-> None] ELSE seals

\* Rule 5(b).
Claim(n) ==
    LET counted == {m \in Node : Counts(m)}
        needed == Cardinality(D.members) - D.acks + (IF On("one-seal-more") THEN 1 ELSE 0)
    IN
    /\ ~held /\ epoch < EpochMax /\ leads[n] = 0
    /\ D.acks > 0
    /\ IsSealed(n) /\ n \in counted
    /\ Cardinality(counted) >= needed
    /\ IsBest(n, counted)
    /\ Win(n)
    /\ UNCHANGED <<durs, disk, server, source, acted, promises, faults>>

\* Rule 5(a).
Return(n) ==
    /\ ~held /\ epoch < EpochMax /\ leads[n] = 0
    /\ IF On("lives-are-told-apart") THEN D.primary = Self(n) ELSE D.primary[1] = n
    /\ ~cut[n] \/ ~On("return-needs-an-uncut-log")
    /\ Win(n)
    /\ UNCHANGED <<durs, disk, server, source, acted, promises, faults>>

\* Rule 5(c). A node that won an epoch after D was written, but wrote no record of its own, held
\* every write acknowledged under D when it won. Nothing has been acknowledged since.
Inherit(n) ==
    LET since == IF On("heir-won-since-the-record") THEN (D.epoch + 1)..epoch ELSE 1..epoch IN
    /\ ~held /\ epoch < EpochMax /\ leads[n] = 0
    /\ D.acks > 0
    /\ IsSealed(n)
    /\ \E e \in since : winners[e] = [node |-> n, life |-> life[n]]
    /\ ~cut[n] \/ ~On("return-needs-an-uncut-log")
    /\ Win(n)
    /\ UNCHANGED <<durs, disk, server, source, acted, promises, faults>>

\* Rule 6.
ClaimLossy(n) ==
    /\ ~held /\ epoch < EpochMax /\ leads[n] = 0
    /\ D.acks = 0 /\ D # Unknown
    /\ D.lossy \/ DegradedMayLose \/ ~On("degraded-only-returns")
    /\ IsSealed(n) /\ IsBest(n, {m \in Node : IsSealed(m)})
    /\ lost' = (D.lossy \/ DegradedMayLose)
    /\ Win(n)
    /\ UNCHANGED <<durs, disk, server, source, acted, wrote, faults>>

\* The store was restored. Epochs continue above any that a node has seen, and D is unknown until
\* the next primary writes its own.
LoseStore ==
    /\ D # Unknown /\ rev < RecordMax
    /\ NoRecord
    /\ durs' = Append(durs, Unknown)
    /\ seals' = [n \in Node |-> None]
    /\ change' = [n \in Node |-> None]
    /\ UNCHANGED <<winners, disk, leads, access, waits, got, source, acted, promises, faults>>

\* The last case of rule 5: D is unknown, and every data node is sealed.
ClaimUnknown(n) ==
    /\ ~held /\ epoch < EpochMax /\ leads[n] = 0
    /\ D = Unknown
    /\ \A m \in Node : IsSealed(m)
    /\ IsBest(n, Node)
    /\ Win(n)
    /\ UNCHANGED <<durs, disk, server, source, acted, promises, faults>>

-------------------------------------------------------------------------------
\* Rule 3: from the claim to enabling writes

\* The winner writes the epoch row with client writes disabled. It first refuses older epochs, stops
\* receiving, and discards earlier acknowledgements.
Begin(n) ==
    /\ held /\ holder = n /\ winners[epoch].life = life[n]
    /\ leads[n] = 0 /\ ~Holds(n, Row(epoch))
    /\ log' = [log EXCEPT ![n] = Append(@, Row(epoch))]
    /\ refuses' = [refuses EXCEPT ![n] = epoch]
    /\ leads' = [leads EXCEPT ![n] = epoch]
    /\ waits' = [waits EXCEPT ![n] = Acks]
    /\ got' = [got EXCEPT ![n] = Forgotten]
    /\ source' = [source EXCEPT ![n] = None]
    /\ acted' = [acted EXCEPT ![n] = Nothing]
    /\ UNCHANGED <<store, life, cut, excluded, access, change, promises, faults>>

\* The new primary sends its own D. Every node outside it must be unable to acknowledge, being
\* locked out or having recorded this epoch. If too few hold the epoch row, D can only be degraded.
RecordOwn(p) ==
    LET e == leads[p]
        holders == {n \in Node : Follows(n, p, e) /\ Holds(n, Row(e))}
        quiet == {n \in Node : n \in excluded[p] \/ IsToldSilently(p, n, e)}
        Record(acks, members) == [epoch |-> e, primary |-> Self(p), acks |-> acks,
                                  members |-> members, lossy |-> Acks = 0]
    IN
    /\ IsCurrent(p) /\ ~HasOwn(e) /\ rev < RecordMax
    /\ \E d \in {Record(Acks, {Self(n) : n \in holders})} \cup
               (IF MayDegrade THEN {Record(0, {})} ELSE {}) :
        /\ Cardinality(d.members) >= d.acks
        /\ Acks = 0 \/ ~On("others-are-kept-out") \/ Node \ {p} \subseteq Nodes(d.members) \cup quiet
        /\ LET swap == [epoch |-> e, base |-> rev, new |-> IF d.acks = 0
                            THEN [d EXCEPT !.members = {}] ELSE d] IN
            /\ swap \notin swaps
            /\ swaps' = swaps \cup {swap}
    /\ UNCHANGED <<winners, held, durs, seals, offer, disk, server, source, acted, promises, faults>>

EnableWrites(p) ==
    /\ IsCurrent(p) /\ access[p] = "closed"
    /\ HasOwn(leads[p]) \/ ~On("opens-after-its-record")
    /\ access' = [access EXCEPT ![p] = "open"]
    /\ UNCHANGED <<store, disk, leads, waits, got, change, source, acted, promises, faults>>

-------------------------------------------------------------------------------
\* Rule 2: every change of D is one transition

\* A swap applies only if the primary record and D are unchanged since it was sent.
ApplySwap == \E swap \in swaps :
    /\ held /\ swap.epoch = epoch /\ swap.base = rev
    /\ durs' = Append(durs, swap.new)
    /\ swaps' = {}
    /\ UNCHANGED <<winners, held, seals, offer, disk, server, source, acted, promises, faults>>

\* The replica is locked out and disconnected, so it can no longer acknowledge.
Exclude(p, n) ==
    /\ IsCurrent(p) /\ n # p /\ n \notin excluded[p]
    /\ IF HasOwn(leads[p])
       THEN /\ change[p] = None
            /\ \/ n \in Nodes(Own(leads[p]).members)
               \/ Own(leads[p]).acks < Acks /\ ~IsToldSilently(p, n, leads[p])
       ELSE ~IsToldSilently(p, n, leads[p])
    /\ excluded' = [excluded EXCEPT ![p] = @ \cup {n}]
    /\ UNCHANGED <<store, log, life, refuses, cut, server, source, acted, promises, faults>>

\* A replica is readmitted if D names it, or if it has read D and stopped acknowledging.
Admit(p, n) ==
    /\ IsCurrent(p) /\ n \in excluded[p] /\ change[p] = None
    /\ IF HasOwn(leads[p])
       THEN \/ Names(Own(leads[p]), n)
            \/ acted[n].rev >= OwnRevision(leads[p]) /\ ~ShowsAcks(p, n)
       ELSE IsToldSilently(p, n, leads[p])
    /\ excluded' = [excluded EXCEPT ![p] = @ \ {n}]
    /\ UNCHANGED <<store, log, life, refuses, cut, server, source, acted, promises, faults>>

\* The possible successors of D: add a member, remove a member, or change k. From k = 0, members are
\* added before k is raised.
Wanted(p) ==
    LET d == Own(leads[p])
        CanJoin(n) == Follows(n, p, leads[p]) /\ n \notin excluded[p] /\ End(n)[1] = leads[p]
        With(n) == {m \in d.members : m[1] # n} \cup {Self(n)}
        Without(n) == {m \in d.members : m[1] # n}
    IN
    {[d EXCEPT !.members = With(n)] : n \in {m \in Node : CanJoin(m) /\ Self(m) \notin d.members}}
    \cup {[d EXCEPT !.members = Without(n)] : n \in Nodes(d.members)}
    \cup {[d EXCEPT !.acks = k] : k \in 1..Acks}
    \cup (IF MayDegrade THEN {[d EXCEPT !.acks = 0, !.members = {}]} ELSE {})

\* Leaving members are locked out first, and commits wait for the larger k of the two records. The
\* marker is the end of the log at that point.
Mark(p) ==
    /\ IsCurrent(p) /\ access[p] = "open" /\ HasOwn(epoch) /\ change[p] = None /\ rev < RecordMax
    /\ \E new \in Wanted(p) :
        /\ new # D /\ Cardinality(new.members) >= new.acks
        /\ On("joint-phase") => Nodes(D.members) \ Nodes(new.members) \subseteq excluded[p]
        /\ new.acks > D.acks /\ On("others-are-kept-out") => \A n \in Node \ {p} :
            n \in Nodes(new.members) \cup excluded[p] \/ IsToldSilently(p, n, epoch)
        /\ change' = [change EXCEPT ![p] =
                        [new |-> new, base |-> rev, mark |-> Len(log[p]), sent |-> FALSE]]
        /\ waits' = [waits EXCEPT ![p] = Max(@, new.acks)]
    /\ UNCHANGED <<store, disk, leads, access, got, source, acted, promises, faults>>

\* Once enough members of the new record hold the marker, the swap is sent.
SendSwap(p) ==
    LET new == change[p].new
        holders == {m \in new.members : /\ life[m[1]] = m[2]
                                        /\ Follows(m[1], p, leads[p])
                                        /\ Len(log[m[1]]) >= change[p].mark}
    IN
    /\ IsCurrent(p) /\ change[p] # None /\ ~change[p].sent /\ change[p].base = rev
    /\ On("joint-phase") => Cardinality(holders) >= new.acks
    /\ change' = [change EXCEPT ![p].sent = TRUE]
    /\ swaps' = swaps \cup {[epoch |-> epoch, base |-> rev, new |-> new]}
    /\ UNCHANGED <<winners, held, durs, seals, offer, disk, leads, access, waits, got, source, acted,
                   promises, faults>>

\* A change can be abandoned until its swap is sent. After that, only a newer record ends it.
EndChange(p) ==
    /\ IsCurrent(p) /\ change[p] # None
    /\ ~change[p].sent \/ change[p].base < rev \/ ~On("sent-swaps-bind")
    /\ change' = [change EXCEPT ![p] = None]
    /\ UNCHANGED <<store, disk, leads, access, waits, got, source, acted, promises, faults>>

\* The server waits for fewer acknowledgements only after that is recorded.
Relax(p) ==
    LET k == IF On("degradation-is-recorded-first") THEN Own(leads[p]).acks ELSE 0 IN
    /\ leads[p] # 0 /\ HasOwn(leads[p]) /\ change[p] = None
    /\ waits[p] > k
    /\ waits' = [waits EXCEPT ![p] = k]
    /\ UNCHANGED <<store, disk, leads, access, got, change, source, acted, promises, faults>>

-------------------------------------------------------------------------------
\* Replicas: the primary record names another node

\* Persist epoch e, then follow its primary, acknowledging if d names this node. A replica that
\* already follows that node only changes its settings. Any other attaches only if its log is a
\* prefix of the primary's and it is not locked out.
FollowBy(n, e, r, isEarly) ==
    LET p == winners[e].node
        d == durs[r]
        acks == (d.epoch = e \/ isEarly) /\ Names(d, n)
        new == [node |-> p, epoch |-> e, acks |-> acks]
        isPrefix == IsPrefix(log[n], log[p])
        isThere == source[n] # None /\ source[n].node = p /\ isPrefix
        isLetIn == n \notin excluded[p] /\ isPrefix
    IN
    /\ p # n /\ leads[n] = 0 /\ e >= refuses[n]
    /\ refuses' = IF On("follower-notes") THEN [refuses EXCEPT ![n] = e] ELSE refuses
    /\ source' = [source EXCEPT ![n] = IF isThere \/ isLetIn THEN new ELSE None]
    /\ got' = IF acks /\ isLetIn /\ leads[p] # 0
              THEN [got EXCEPT ![p][n] = Max(@, Len(log[n]))] ELSE got

\* A node reports the record that it acts on, possibly before the action is performed.
Read(n) ==
    /\ held /\ holder # n /\ acted[n].epoch = epoch /\ acted[n].rev < rev
    /\ acted' = [acted EXCEPT ![n].rev = rev]
    /\ UNCHANGED <<store, disk, server, source, promises, faults>>

Follow(n) ==
    /\ held
    /\ FollowBy(n, epoch, rev, FALSE)
    /\ acted' = [acted EXCEPT ![n] = [epoch |-> epoch, rev |-> rev]]
    /\ UNCHANGED <<store, log, life, cut, excluded, leads, access, waits, change, promises, faults>>

\* A member of the inherited record may acknowledge from the start, but never after it has reported
\* that it follows this epoch without acknowledging.
FollowEarly(n) ==
    /\ held /\ D.epoch < epoch
    /\ acted[n].epoch < epoch \/ ~On("early-only-from-the-start")
    /\ FollowBy(n, epoch, rev, TRUE)
    /\ acted' = [acted EXCEPT ![n] = [epoch |-> epoch, rev |-> rev]]
    /\ UNCHANGED <<store, log, life, cut, excluded, leads, access, waits, change, promises, faults>>

\* A plan from an earlier view is executed late. Only the persisted epoch can prevent it.
FollowLate(n) == \E e \in 1..acted[n].epoch :
    /\ source[n] = None
    /\ HasOwn(e)
    /\ FollowBy(n, e, IF e = acted[n].epoch THEN acted[n].rev ELSE OwnRevision(e), FALSE)
    /\ UNCHANGED <<store, log, life, cut, excluded, leads, access, waits, change, acted, promises,
                   faults>>

\* A diverged former primary truncates its uncommitted tail at startup. Everything before the epoch
\* row of its own epoch was committed.
Cut(n) ==
    LET p == holder
        last == End(n)[1]
        row == CHOOSE i \in 1..Len(log[n]) : log[n][i] = Row(last)
        common == Common(log[n], log[p])
        least == IF On("cut-spares-what-was-before") THEN row - 1 ELSE 0
    IN
    /\ held /\ p # n /\ leads[p] = epoch /\ leads[n] = 0 /\ source[n] = None
    /\ log[n] # <<>> /\ ~IsPrefix(log[n], log[p])
    /\ winners[last].node = n /\ Holds(n, Row(last))
    /\ \E keep \in least..common :
        /\ log' = [log EXCEPT ![n] = SubSeq(@, 1, keep)]
        /\ keep < Len(log[n])
    /\ cut' = [cut EXCEPT ![n] = TRUE]
    /\ UNCHANGED <<store, life, refuses, excluded, server, source, acted, promises, faults>>

\* Diverged transactions are undone. The node keeps its incarnation but, as after a truncation, can
\* no longer return under rule 5(a).
Rewind(n) ==
    LET p == holder IN
    /\ held /\ p # n /\ leads[p] = epoch /\ leads[n] = 0
    /\ refuses[n] <= epoch /\ ~IsPrefix(log[n], log[p])
    /\ log' = [log EXCEPT ![n] = SubSeq(@, 1, Common(@, log[p]))]
    /\ refuses' = [refuses EXCEPT ![n] = epoch]
    /\ cut' = [cut EXCEPT ![n] = TRUE]
    /\ source' = [source EXCEPT ![n] = None]
    /\ UNCHANGED <<store, life, excluded, server, acted, promises, faults>>

\* An empty or diverged node copies the primary or one of its replicas, and gets a new incarnation.
Clone(n) == \E donor \in Node \ {n} :
    /\ held /\ holder # n /\ leads[holder] = epoch /\ leads[n] = 0 /\ life[n] < LifeMax
    /\ log[n] = <<>> \/ ~IsPrefix(log[n], log[holder])
    /\ donor = holder \/ (Follows(donor, holder, epoch) /\ End(donor)[1] = epoch)
    /\ log' = [log EXCEPT ![n] = log[donor]]
    /\ life' = [life EXCEPT ![n] = @ + 1]
    /\ cut' = [cut EXCEPT ![n] = FALSE]
    /\ excluded' = [excluded EXCEPT ![n] = {}]
    /\ source' = [source EXCEPT ![n] = None]
    /\ UNCHANGED <<store, refuses, server, acted, promises, faults>>

-------------------------------------------------------------------------------
\* Switchover

\* With writes disabled and no commit in flight, the primary offers a handover at the end of its
\* log.
Offer(p, n) ==
    /\ IsCurrent(p) /\ access[p] = "open" /\ change[p] = None /\ offer = None
    /\ HasOwn(epoch) /\ D.acks > 0 /\ Self(n) \in D.members
    /\ \A i \in 1..Len(log[p]) :
        log[p][i][1] = epoch /\ log[p][i][2] # 0 => log[p][i] \in acked
    /\ access' = [access EXCEPT ![p] = "offered"]
    /\ offer' = [epoch |-> epoch, target |-> n, length |-> Len(log[p])]
    /\ UNCHANGED <<winners, held, durs, seals, swaps, disk, leads, waits, got, change, source, acted,
                   promises, faults>>

\* One transaction moves the primary record if the offer still exists. The target refuses older
\* epochs only in `Begin`. If it did so earlier and its claim failed, it could not follow any
\* primary.
TakeOver(n) ==
    /\ held /\ epoch < EpochMax /\ offer # None /\ offer.epoch = epoch /\ offer.target = n
    /\ leads[n] = 0 /\ Len(log[n]) >= offer.length
    /\ Win(n)
    /\ UNCHANGED <<durs, disk, server, source, acted, promises, faults>>

\* The offer is withdrawn in a transaction before writes are enabled again.
Withdraw(p) ==
    /\ access[p] = "offered" /\ IsCurrent(p) /\ offer # None /\ offer.epoch = epoch
    /\ offer' = IF On("withdrawn-before-reopened") THEN None ELSE offer
    /\ access' = [access EXCEPT ![p] = "open"]
    /\ UNCHANGED <<winners, held, durs, seals, swaps, disk, leads, waits, got, change, source, acted,
                   promises, faults>>

-------------------------------------------------------------------------------
Takes(action) == action \notin Idle

Step ==
    \/ LeaseEnds
    \/ ApplySwap
    \/ Takes("LoseStore") /\ LoseStore
    \/ \E n \in Node :
        \/ Write(n) \/ Receive(n)
        \/ Restart(n)
        \/ Seal(n) \/ Claim(n) \/ ClaimLossy(n) \/ ClaimUnknown(n)
        \/ Begin(n) \/ Follow(n)
        \/ Takes("RecordOwn") /\ (RecordOwn(n) \/ EnableWrites(n))
        \/ Takes("Return") /\ Return(n)
        \/ Takes("Inherit") /\ Inherit(n)
        \/ Takes("Wipe") /\ Wipe(n)
        \/ Takes("Adopt") /\ Adopt(n)
        \/ Takes("Mark") /\ (Mark(n) \/ SendSwap(n) \/ EndChange(n) \/ Read(n))
        \/ Takes("Relax") /\ Relax(n)
        \/ Takes("FollowEarly") /\ FollowEarly(n)
        \/ Takes("FollowLate") /\ FollowLate(n)
        \/ Takes("Cut") /\ (Cut(n) \/ Rewind(n))
        \/ Takes("Clone") /\ Clone(n)
        \/ Takes("Offer") /\ (TakeOver(n) \/ Withdraw(n) \/ \E m \in Node : Offer(n, m))
        \/ Takes("Exclude") /\ \E m \in Node : Exclude(n, m) \/ Admit(n, m)

Next == Step /\ acked' = acked \cup Acknowledged'

Spec == Init /\ [][Next]_vars

-------------------------------------------------------------------------------
\* Invariants, named after the simulator's checks

OnePrimaryPerEpoch ==
    /\ \A p, q \in Node : p # q /\ leads[p] # 0 => leads[p] # leads[q]
    /\ \A p \in Node : leads[p] # 0 => winners[leads[p]].node = p
    /\ \A n \in Node : \A i \in 2..Len(log[n]) : log[n][i - 1][1] <= log[n][i][1]

\* Only recorded members can acknowledge to a writable primary, and it waits for enough of them.
AcksComeFromTheRecordedSet == \A p \in Node : leads[p] # 0 /\ access[p] = "open" =>
    /\ HasOwn(leads[p])
    /\ waits[p] >= Own(leads[p]).acks
    /\ waits[p] > 0 => \A n \in Node :
        /\ IsSwitchedOn(n) /\ source[n].node = p
        /\ n \notin excluded[p] /\ IsPrefix(log[n], log[p])
        => Self(n) \in Own(leads[p]).members

OldEpochsAreRefused == \A n \in Node : source[n] # None => source[n].epoch >= refuses[n]

\* In every log, all acknowledged writes of older epochs precede each epoch row.
NoAcknowledgedWriteLost == lost \/ \A write \in acked : \A n \in Node : \A i \in 1..Len(log[n]) :
    log[n][i][2] = 0 /\ log[n][i][1] > write[1] => \E j \in 1..(i - 1) : log[n][j] = write

ReplicaIsAPrefix == \A n \in Node :
    source[n] # None /\ source[n].epoch = leads[source[n].node]
        => IsPrefix(log[n], log[source[n].node])
===============================================================================
