"""What the agent corrects and checks after MariaDB has crashed, in this order.

A shutdown that did not finish is first marked as a crash (`binlog/files.py`). Then, before each
launch, while the server is stopped (`Lifecycle._launch`):

1. `checks` writes the `crash_record`. For a former primary, `truncation` decides whether the server
   may cut its log.
2. `position_table` prepares the position for the start, and an interrupted `salvage` is forgotten.
3. `log_correction` removes false entries and a torn transaction from the binary log.
4. `ddl_log` keeps the server from dropping a table whose creation is in the log.

A linked site also sets its channels aside, and gets its correction from `sites/recovery`.

The server then recovers, without its port if it has a schema change to finish, and is launched
again if its log needs another correction. A new copy may need `orphaned_transactions` rolled back.

Once it answers (`MariaDbEngine.start`):

5. `split_partitions` finishes the renaming of partitions, and `definition_files` looks for lost
   definitions. They need no record, as they run at every start.
6. `checks` runs its list: the limit of the truncation, the last transaction that a replica has
   applied and the next one, a partial `DROP`, the catalog (`catalog_watch`, by the rules in
   `unlogged_changes`), `xa_recovery` and `one_phase`.
7. The record is removed. If damage was found, the record remains until the store has the mark.

If that call is interrupted, the next command that uses the data repeats it first
(`BinlogEngine._complete_start`). Only then does a replica apply its relay log:

8. `backlog` reads what is unapplied, `salvage` applies it, and `unfinished_table` undoes a table
   whose rows have not all arrived.
"""
