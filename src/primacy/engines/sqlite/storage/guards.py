"""Refuses statements that use a table with rows on other shards.

Such a table is *guarded*: it has a trigger whose name has one of the prefixes in
`sqlwire/shards.py`. See `primacy.sharding.guards`.
"""

import re
import threading
from collections.abc import Callable

import apsw

from primacy.engines.sqlite.storage.authorizer import Refusal
from primacy.engines.sqlite.storage.schema import Schema
from primacy.engines.sqlite.storage.statements import Facts, Form, Plan
from primacy.errors import Rejected
from primacy.sqlwire import shards
from primacy.sqlwire.shards import GUARD_HINT, GUARD_MESSAGE

_GUARDED = "SELECT tbl_name FROM sqlite_schema WHERE type = 'trigger' AND name GLOB ? || '*'"
_HINT = shards.ONE_SHARD_HINT.format(f"PRAGMA {shards.ONE_SHARD} = ON")
_USES = (apsw.SQLITE_READ, apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)


def check_guards(facts: Facts, plan: Plan, schema: Schema) -> None:
    """Check a statement of the writer. Schema changes and foreign keys may use any table."""
    if not schema.guarded or plan.form not in (Form.READ, Form.WRITE):
        return
    # A write may use a guarded table inside the triggers of guarded tables.
    exempt = schema.guarded_triggers if plan.form is Form.WRITE else frozenset()
    for action in facts.actions:
        table = action.first.lower()
        trigger_or_view = action.inside.lower()
        if action.code in _USES and table in schema.guarded and trigger_or_view not in exempt:
            # A write that uses the table without naming it does so through a foreign key.
            text = schema.texts.get(trigger_or_view, facts.sql)
            if plan.form is Form.READ or mentions(text, table):
                raise Rejected(GUARD_MESSAGE.format(action.first), hint=GUARD_HINT)


def check_spread(facts: Facts, plan: Plan, schema: Schema) -> None:
    """Check a statement of the writer for a client that has not set `ONE_SHARD`."""
    if not schema.spread or plan.form in (Form.DEFINE, Form.RUN_AGAIN):
        return
    for action in facts.actions:
        if (
            action.code in _USES
            and (is_copy := schema.spread.get(action.first.lower())) is not None
        ):
            if not is_copy:
                raise Rejected(shards.PART_MESSAGE.format(action.first), hint=_HINT)
            if action.code != apsw.SQLITE_READ:
                raise Rejected(shards.COPY_MESSAGE.format(action.first), hint=_HINT)


def mentions(sql: str, name: str) -> bool:
    return re.search(rf"(?<![\w$]){re.escape(name)}(?![\w$])", sql, re.IGNORECASE) is not None


class GuardedTables:
    """Tells the readers' authorizers which tables are guarded. Thread-safe.

    An authorizer may not use its own connection, so this has another.
    """

    def __init__(self, connect: Callable[[], apsw.Connection]) -> None:
        self._connect = connect
        self._connection: apsw.Connection | None = None
        self._lock = threading.Lock()
        self._version = -1
        self._absent: dict[str, Refusal] = {}
        self._all: dict[str, Refusal] = {}

    def __call__(self, is_one_shard: bool) -> dict[str, Refusal]:  # noqa: FBT001 - a callback.
        """Return the guarded tables in lower case, reading them again after a schema change."""
        with self._lock:
            connection = self._connection = self._connection or self._connect()

            def read(prefix: str, message: str, hint: str) -> dict[str, Refusal]:
                names = connection.execute(_GUARDED, (prefix,))
                return {name.lower(): Refusal(message.format(name), hint) for (name,) in names}

            if (version := connection.execute("PRAGMA schema_version").get) != self._version:
                self._absent = read(shards.GUARD_PREFIX, GUARD_MESSAGE, GUARD_HINT)
                self._all = self._absent | read(shards.PART_PREFIX, shards.PART_MESSAGE, _HINT)
                self._version = version
            return self._absent if is_one_shard else self._all

    def close(self) -> None:
        with self._lock:
            if self._connection is not None:
                self._connection.close(force=True)
