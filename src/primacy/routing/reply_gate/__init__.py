"""Holds a primary's replies while they might confirm something that a failover would remove.

- `gate.py` does so for commits, on PostgreSQL and MariaDB. `witness.py` reads the server's error
  log for it, and `barrier.py` and `mariadb_barrier.py` ask the two servers.
- `statements.py` does so for statements that the replicas of MariaDB and MySQL execute again.
"""
