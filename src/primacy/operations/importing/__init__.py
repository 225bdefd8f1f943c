"""`primacy import`: moves a PostgreSQL database into a running cluster, without a superuser.

The *source* is the database that is moved, and the *copy* is its counterpart in the cluster. An
*online* import follows the source by logical replication, and an *offline* one closes it first.
All calls in this package block.

An import has these stages, of which `steps.py` runs the last three:

1. `checks.py` and `rehearsal.py` find the obstacles, without changing the source.
2. `loading.py` fills the copy from a snapshot, and `following.py` keeps it up to date.
3. `cutover.py` compares both sides, closes the source and opens the copy.
4. The import's own objects are removed.

`gate.py` closes a database to writes, and `record.py` remembers an import between commands.
"""
