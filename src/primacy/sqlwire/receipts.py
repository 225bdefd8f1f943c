"""The SQL for commit receipts, which show whether a transaction was committed.

A client inserts a receipt as part of its transaction. This is the only internal table that clients
may write to. Receipts are kept for at least a day.

`repeats` counts the later claims of a key, so `CLAIM` returns 0 only for the first. The libSQL
gateway also stores a hash of the request as `fingerprint`, and its `response`.
"""

TABLE = "_primacy_receipts"
KEEP_S = 86_400
NEWEST_KEPT = 1000
"""This many receipts stay whatever their age, in case the clock has jumped ahead."""
MISDATED_KEPT = 100_000
"""A receipt dated in the future is deleted once this many newer ones exist.

Only the oldest receipts are examined, so it would otherwise keep all later ones from expiring.
"""

CREATE = (
    f"CREATE TABLE IF NOT EXISTS {TABLE}(id INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, "
    "created_s INTEGER NOT NULL, repeats INTEGER NOT NULL, fingerprint TEXT, response BLOB)"
)
CLAIM = (
    f"INSERT INTO {TABLE}(key, created_s, repeats) VALUES (?, unixepoch(), 0) "
    "ON CONFLICT (key) DO UPDATE SET repeats = repeats + 1 RETURNING repeats"
)
"""Writes even if the receipt exists: the commit then proves that the receipt is replicated."""
EXPIRE = (
    f"DELETE FROM {TABLE} WHERE id < (SELECT min(id) FROM {TABLE}) + 4 "
    f"AND id <= (SELECT max(id) FROM {TABLE}) - CASE "
    f"WHEN created_s < unixepoch() - {KEEP_S} THEN {NEWEST_KEPT} "
    f"WHEN created_s > unixepoch() + {KEEP_S} THEN {MISDATED_KEPT} END"
)
"""Deletes those of the four oldest receipts that have expired or are dated in the future.

It runs before each claim, so old receipts go faster than new ones come.
"""
STORE = f"UPDATE {TABLE} SET fingerprint = ?, response = ? WHERE key = ?"
LOAD = f"SELECT fingerprint, response FROM {TABLE} WHERE key = ?"
