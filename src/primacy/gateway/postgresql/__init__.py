"""Serves PostgreSQL's protocol in front of PostgreSQL shards.

`server` accepts connections, and each session has a thread of its own. `login` and `protocol` talk
to the client, `database` runs its statements with the planner and coordinator of
`primacy.sharding`, and `shard` talks to a shard. `shortcut` serves repeated reads of one key.
`text`, `values`, `oids` and `catalogs` do no I/O.
"""
