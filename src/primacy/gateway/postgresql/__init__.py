"""Serves PostgreSQL's protocol in front of PostgreSQL shards.

`server` accepts connections, and each session has a thread of its own. `login` and `protocol` talk
to the client, `database` runs its statements with the planner and coordinator of
`primacy.sharding`, and `shard` talks to a shard. `shortcut` serves repeated reads of one key.
`text`, `values`, `oids` and `catalogs` do no I/O.

These terms are used throughout:

- A *block* is a transaction block. It is *implicit* if the gateway began it without a BEGIN.
- A statement's *signature* is the types of its parameters and its result columns.
- A *route* is a remembered plan for one shard. It names the parameter that holds the shard key.
- To *relay* a statement is to send it to one shard and to pass its rows on undecoded.

Each shard has its own OIDs for user-defined types. Clients see those of the first shard.
"""
