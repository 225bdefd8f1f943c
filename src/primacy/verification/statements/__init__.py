"""Checks that the replicas of MariaDB and MySQL get the primary's result from each statement.

These servers log a schema change as text, which each replica and each restore runs again. Its
result can differ there, as when rows are numbered or get a `UUID()`. No list of such statements is
complete, so the result is checked unless the statement has a form that is known to be safe.

A *subject* is one definition, or the rows of one table. It is *pending* on a node from the
statement that names it until that node has seen its check. A pending subject is *binding* if the
form is not known to be safe. A copy with a binding subject is *unchecked*: it is not promoted, and
is not the source of a clone or a backup.

1. Each agent finds the statements in its own binary log (`watch`, `pending`).
2. The primary logs a check of each subject in the table `primacy.checks` (`checker`). For rows, it
   logs the hashing statement itself, so every copy hashes its own rows at the same place in the
   log. For a definition, it logs its own hash.
3. A replica reads the outcome from that table (`outcomes`), and reports what is left (`reports`).
4. If rows differ, the primary sends its own through the log (`repair`), and checks again. Any other
   difference is *lasting*, and the replica is cloned.
5. The router holds the statement's reply until enough replicas have passed (`primary`).

Every write that depends on a statement follows it in the log, so a replica that has such a write
also has the subject pending or checked. That needs neither the store nor the router, and has no
race. A replica that has received the check can pass it even if the primary is gone by then.

`service` runs these steps in the agent, from feature level 10. `restored` judges a restore.
"""
