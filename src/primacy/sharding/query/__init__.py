"""Plans SQL statements and runs them on the shards. `router.py` is the entry point.

A statement must give the result that one database with all rows would give, or be refused.
sqlglot's tree serves to understand it. The SQL for the shards is made by editing the original text,
where a node's *span* is its range of characters. These terms are used throughout:

- A *sharded* table has each row on the shard of its key. A *reference* table has a full copy on
  every shard. An *unsharded* table has its rows on the first shard.
- Tables are *co-located* if equal keys are on the same shard.
- A *marker* stands for a parameter in a statement's text, and a `Run` has the markers' values.
- To *gather* rows is to fetch them into the client for a later step.

`planner.py` chooses a plan from `reads/`, `writes/` or `ddl/`, by what `analysis/` finds out.
"""
