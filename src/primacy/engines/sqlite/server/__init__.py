"""The SQLite server: one process per node, with one writer and many readers.

Each node runs `python -m primacy.engines.sqlite.server SPEC.json` under its guard, and `spec`
describes that file. Clients use the SQL protocol, the agent the control protocol, and replicas the
pull protocol. The contributors' book has a page for each.

    listener --> session --> readers: queries, cursors, read-only transactions
                    +------> pipeline: the only writer --> log --> replicas
    upstream --> receiver --> log --> applier
    agent -----> control listener --> roles

`committer` explains why an answered commit is safe.

A hand-off to a thread costs more than a small request, so small requests, which the code calls
*quick*, run on the event loop. A query gets about 1 ms and a small result there, and otherwise
starts again in a reader thread. A write runs there only if its SQLite program has no loop, trigger
or function call. Other writes and checkpoints use the writer's thread.
"""
