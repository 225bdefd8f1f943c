------------------------------ MODULE MCfailover ------------------------------
(* Definitions for TLC: node symmetry, and scenarios that restrict a search. *)
EXTENDS failover, TLC

Symmetry == Permutations(Node)

Winner(e) == IF e <= epoch THEN winners[e].node ELSE None

\* Epoch e ends only after clients have sent counts[e] writes in total.
WroteBefore(counts) == ~held /\ epoch <= Len(counts) => wrote >= counts[epoch]

\* The primary of epoch 1 also wins epoch 2, which receives the first write.
ReturnsFirst == Winner(2) \in {None, Winner(1)} /\ (epoch = 1 => wrote = 0) /\ WroteBefore(<<0, 1>>)
\* Another node wins epoch 2, which receives the first write.
WritesSecond == Winner(2) # Winner(1) /\ (epoch = 1 => wrote = 0) /\ WroteBefore(<<0, 1>>)
\* Epoch 1 ends with a write acknowledged. Epoch 2 is won by another, epoch 3 by the first node again.
ReturnsThird ==
    /\ Winner(2) # Winner(1) /\ Winner(3) \in {None, Winner(1)}
    /\ epoch = 1 /\ ~held => acked # {}
\* Epoch 1 leaves the longer log but acknowledges nothing. Another node wins epoch 2, which ends
\* with the loss of the store.
IsLostSecond ==
    /\ Winner(2) # Winner(1) /\ WroteBefore(<<2, 3>>)
    /\ epoch = 1 => acked = {} /\ wrote <= 2 /\ D # Unknown
    /\ epoch = 2 /\ ~held => D = Unknown
===============================================================================
