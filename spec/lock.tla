--------------------------------- MODULE lock ----------------------------------
(*
A lock with a fencing token: `coordination/lock.py` and `coordination/contention.py`.

Each contender creates a key under a lease, and the key's create revision is its token. The
oldest key holds the lock. A frozen holder can lose its lease and still believe that it holds
the lock, so the protected resource must compare tokens.
*)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
    Client,
    RevisionMax, WriteMax,
    Broken          \* rules that are disabled

VARIABLES
    revision,   \* the store's revision
    keys,       \* client -> the create revision of its key, or 0
    token,      \* client -> its token, as it knows it, or 0
    state,      \* "out", "waiting", "holding", as the client believes
    leaving,    \* deletions in flight: <<client, token>>
    writes,     \* the tokens of writes in flight to the protected resource
    highest,    \* the highest token that the resource has seen
    accepted,   \* the tokens of the writes that it accepted, in order
    granted,    \* the tokens of all holders, in order
    wrote,      \* writes sent
    robbed      \* whether a delayed deletion removed a newer key

vars == <<revision, keys, token, state, leaving, writes, highest, accepted, granted, wrote, robbed>>

On(rule) == rule \notin Broken
Max(a, b) == IF a > b THEN a ELSE b
Line == {c \in Client : keys[c] # 0}
IsFirst(c) == keys[c] # 0 /\ \A d \in Line : keys[c] <= keys[d]

Init ==
    /\ revision = 0
    /\ keys = [c \in Client |-> 0]
    /\ token = [c \in Client |-> 0]
    /\ state = [c \in Client |-> "out"]
    /\ leaving = {}
    /\ writes = {}
    /\ highest = 0
    /\ accepted = <<>>
    /\ granted = <<>>
    /\ wrote = 0
    /\ robbed = FALSE

\* `Contender.enter`
Enter(c) ==
    LET created == IF On("token-is-a-revision") THEN revision + 1 ELSE Cardinality(Line) + 1 IN
    /\ state[c] = "out" /\ keys[c] = 0 /\ revision < RevisionMax
    /\ revision' = revision + 1
    /\ keys' = [keys EXCEPT ![c] = created]
    /\ token' = [token EXCEPT ![c] = created]
    /\ state' = [state EXCEPT ![c] = "waiting"]
    /\ UNCHANGED <<leaving, writes, highest, accepted, granted, wrote, robbed>>

\* `Contender.wait_turn`: a linearizable read of the queue.
TurnComes(c) ==
    /\ state[c] = "waiting" /\ keys[c] = token[c]
    /\ IsFirst(c) \/ ~On("oldest-holds")
    /\ state' = [state EXCEPT ![c] = "holding"]
    /\ granted' = Append(granted, token[c])
    /\ UNCHANGED <<revision, keys, token, leaving, writes, highest, accepted, wrote, robbed>>

\* The lease can end at any moment, without its holder knowing.
LeaseEnds(c) ==
    /\ keys[c] # 0
    /\ keys' = [keys EXCEPT ![c] = 0]
    /\ UNCHANGED <<revision, token, state, leaving, writes, highest, accepted, granted, wrote, robbed>>

\* `LeaseKeeper`: the client eventually notices that its lease has ended.
Notice(c) ==
    /\ state[c] # "out" /\ keys[c] # token[c]
    /\ state' = [state EXCEPT ![c] = "out"]
    /\ token' = [token EXCEPT ![c] = 0]
    /\ UNCHANGED <<revision, keys, leaving, writes, highest, accepted, granted, wrote, robbed>>

\* `Contender.leave` is sent; it may arrive much later.
Leave(c) ==
    /\ state[c] = "holding"
    /\ leaving' = leaving \cup {<<c, token[c]>>}
    /\ state' = [state EXCEPT ![c] = "out"]
    /\ token' = [token EXCEPT ![c] = 0]
    /\ UNCHANGED <<revision, keys, writes, highest, accepted, granted, wrote, robbed>>

\* Deleted only if it is still the key that the token names.
Delete == \E sent \in leaving :
    LET c == sent[1] IN
    /\ leaving' = leaving \ {sent}
    /\ keys' = IF keys[c] = sent[2] \/ ~On("leaving-names-its-token")
               THEN [keys EXCEPT ![c] = 0] ELSE keys
    /\ robbed' = (robbed \/ (keys'[c] # keys[c] /\ keys[c] # sent[2]))
    /\ UNCHANGED <<revision, token, state, writes, highest, accepted, granted, wrote>>

Write(c) ==
    /\ state[c] = "holding" /\ wrote < WriteMax
    /\ wrote' = wrote + 1
    /\ writes' = writes \cup {token[c]}
    /\ UNCHANGED <<revision, keys, token, state, leaving, highest, accepted, granted, robbed>>

\* The resource rejects a write whose token is lower than one that it has seen.
Take == \E sent \in writes :
    /\ writes' = writes \ {sent}
    /\ highest' = Max(highest, sent)
    /\ accepted' = IF sent >= highest \/ ~On("resource-compares-tokens")
                   THEN Append(accepted, sent) ELSE accepted
    /\ UNCHANGED <<revision, keys, token, state, leaving, granted, wrote, robbed>>

Next ==
    \/ Delete \/ Take
    \/ \E c \in Client :
        \/ Enter(c) \/ TurnComes(c) \/ LeaseEnds(c) \/ Notice(c) \/ Leave(c) \/ Write(c)

Spec == Init /\ [][Next]_vars

-------------------------------------------------------------------------------
\* At most one holder has its key in the store. A former holder may not know that it lost the lock.
OneHolder == Cardinality({c \in Client : state[c] = "holding" /\ keys[c] = token[c]}) <= 1

\* Each holder's token is higher than all before.
TokensGrow == \A i \in 2..Len(granted) : granted[i - 1] < granted[i]

\* No write of an older holder is accepted after one of a newer holder.
NoStaleWriteIsTaken == \A i \in 2..Len(accepted) : accepted[i - 1] <= accepted[i]

\* A release deletes only the key that it was sent for.
OnlyTheOwnKeyGoes == ~robbed
===============================================================================
