"""Compares the rows and the row locks of a statement with those of an unsharded database."""

import re
from contextlib import ExitStack, contextmanager, suppress

from primacy.driver.exceptions import Error, NotSupportedError

TABLES = ("customers", "orders", "events", "regions")
INVALID = "invalid"
REFUSED = "refused"
_BLOCKED = "blocked"


class _RollBack(Exception):
    pass


@contextmanager
def _rolled_back(*transactions):
    with suppress(_RollBack), ExitStack() as stack:
        for each in transactions:
            stack.enter_context(each)
        yield
        raise _RollBack


def _unavailable_rows(engine, observers):
    """The rows that another session cannot lock, each with the mode that it has tried."""
    modes = ["LOCK IN SHARE MODE" if engine == "mariadb" else "FOR SHARE", "FOR UPDATE"]
    if engine == "postgresql":
        modes += ["FOR KEY SHARE", "FOR NO KEY UPDATE"]
    rows = [(f"SELECT '{t}' t, '{mode}' m, id FROM {t}", mode) for t in TABLES for mode in modes]
    part = "SELECT * FROM ({}) part" if engine == "postgresql" else "({})"
    everything = " UNION ALL ".join(sql for sql, _ in rows)
    free = " UNION ALL ".join(part.format(f"{sql} {mode} SKIP LOCKED") for sql, mode in rows)
    return {row for each in observers for row in {*each.query(everything)} - {*each.query(free)}}


def _outcome(engine, database, transaction, observers, sql):
    """A statement that does not wait for locks meets a row that another session has locked."""
    rivals = observers if re.search("SKIP LOCKED|WAIT", sql) else []
    with _rolled_back(transaction):
        with _rolled_back(*(each.transaction() for each in rivals)):
            for each in rivals:
                each.query("SELECT id FROM customers WHERE id = 1 FOR UPDATE")
            try:
                rows = list(database.execute(sql).rows)
            except Error as error:
                if not re.search("obtain lock|Lock wait|NOWAIT is set", error.what):
                    raise
                rows = _BLOCKED
        has_locks = rows != _BLOCKED and re.search("UPDATE|SHARE", sql)
        locks = _unavailable_rows(engine, observers) if has_locks else set()
    return (rows if "ORDER BY 1" in sql else sorted(rows, key=repr)), locks


def lock_difference(pair, sql):
    """How the two databases disagree, or `INVALID`, `REFUSED` or None."""
    whole = [each for name, each in pair.observers.items() if name == "whole"]
    shards = [each for name, each in pair.observers.items() if name != "whole"]
    try:
        pair.whole.query(f"EXPLAIN {sql}")
    except Error:
        return INVALID
    wanted_rows, wanted = _outcome(pair.engine, pair.whole, pair.whole.transaction(), whole, sql)
    try:
        rows, locks = _outcome(pair.engine, pair, pair.atomic(), shards, sql)
    except NotSupportedError:
        return REFUSED
    except Error as error:
        return f"raised {error.what}"
    if rows != wanted_rows:
        return f"returned {rows} instead of {wanted_rows}"
    if pair.engine != "postgresql" and re.search("c JOIN|LIMIT|FETCH|page", sql):
        # InnoDB also locks the rows that it passes, and those depend on each server's plan.
        wanted, locks = ({lock[:2] for lock in each} for each in (wanted, locks))
    if wanted - locks:
        return f"did not lock {sorted(wanted - locks)[:5]}"
    passes_no_rows = re.search(r"id IN \(\d", sql) and not re.search(r"LIMIT \d|FETCH", sql)
    is_exact = pair.engine == "postgresql" or passes_no_rows
    if is_exact and locks - wanted:
        return f"also locked {sorted(locks - wanted)[:5]}"
    return None
