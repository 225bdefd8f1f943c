"""Remembers what a session has done that rules a hazard in or out. No I/O.

A *hazard* is a condition under which a statement would have another effect on a replica. In an XA
transaction, the router notes the first table of each write, and asks about its key at `XA END`. A
table that has a key is asked about only once.

A request's `steps` are its statements. To *ask* is to query the server before the request is sent,
which `hazard_checks.py` does. A prepared XA transaction that has written a table without a primary
key can make a replica wait for ever, so its XA PREPARE may be refused.
"""

from collections.abc import Iterator

from primacy.routing.moving.mysql.effects import ITEMS_MAX, Name, Value
from primacy.routing.moving.mysql.hazards import UNLOGGED_SETTINGS, Hazard, Kind
from primacy.routing.moving.mysql.sql_text import Request, Step
from primacy.sqlwire.volatile_defaults import TableName


class HazardWatch:
    """The history of one session. Tables are known by the names that it has written."""

    def __init__(self) -> None:
        self._assigned: set[bytes] = set()
        """The variables that the binary log does not carry and the session may have assigned."""
        self._ordered: set[TableName | None] = set()
        """The tables that the session has filled as it created them, or whose primary key it has
        dropped. Their rows are in the same order on all nodes, unless others have written since.
        """
        self.own_orders: dict[TableName | None, str] = {}
        """The columns by which the session has last sorted each table."""
        self.xa_tables: set[Name] | None = None
        """The tables that an open XA transaction has written, unless they have keys."""
        self._keyed: set[Name] = set()
        self._keyless: set[Name] = set()
        """The tables without a key for which XA PREPARE is refused."""

    def needs_review(self, request: Request) -> bool:
        """Whether the request must be held to examine its hazards or its XA transaction."""
        is_xa_open = self.unexamined_tables(request) or self.keyless_in_prepared(request)
        return bool(is_xa_open) or any(self.open_hazards(request))

    def open_hazards(self, request: Request) -> Iterator[Hazard]:
        """Yield the request's hazards that the session's history does not rule out."""
        for hazard in _hazards_of(request):
            needs_order = hazard.kind in (Kind.ROW_ORDER, Kind.DUPLICATES)
            is_ordered = needs_order and hazard.table in self._ordered
            is_usual = hazard.kind is Kind.SETTINGS and not self.settings_for(hazard)
            # A question would change ROW_COUNT() and FOUND_ROWS(), which such a copy of a table
            # may be about to store.
            is_copy = hazard.kind in (Kind.CHARACTER_SET, Kind.LITERALS) and not hazard.is_certain
            is_unaskable = is_copy and request.asks & {Value.ROW_COUNT, Value.FOUND_ROWS}
            is_note = hazard.kind in (Kind.SAME_ORDER, Kind.OWN_ORDER)
            if not (is_ordered or is_usual or is_unaskable or is_note):
                yield hazard

    def settings_for(self, hazard: Hazard) -> list[bytes]:
        """Return the unlogged variables that may have been assigned and that concern the hazard."""
        assigned = sorted(self._assigned.union(each.name for each in hazard.assignments))
        return [name for name in assigned if UNLOGGED_SETTINGS[name].concerns(hazard)]

    def on_sent(self, request: Request) -> None:
        self._assigned |= request.effects.settings & UNLOGGED_SETTINGS.keys()
        for hazard in _hazards_of(request):
            if hazard.kind is Kind.SAME_ORDER and len(self._ordered) < ITEMS_MAX:
                self._ordered.add(hazard.table)
            if hazard.kind is Kind.OWN_ORDER and len(self.own_orders) < ITEMS_MAX:
                self.own_orders[hazard.table] = hazard.column
            if hazard.kind is Kind.ROW_ORDER:  # The table has a key from now on.
                self.own_orders.pop(hazard.table, None)
        for step in request.steps:
            self.xa_tables = self._xa_tables_after(step, self.xa_tables)
        if self.xa_tables is None:
            self._keyless.clear()

    def on_failure(self, request: Request) -> None:
        """Forget the order that a failed request would have given to a table."""
        for hazard in _hazards_of(request):
            if hazard.kind is Kind.SAME_ORDER:
                self._ordered.discard(hazard.table)
            if hazard.kind is Kind.OWN_ORDER:
                self.own_orders.pop(hazard.table, None)

    def on_reset(self) -> None:
        self.xa_tables = None
        self._keyless.clear()

    # ---- XA transactions

    def _xa_tables_after(self, step: Step, tables: set[Name] | None) -> set[Name] | None:
        """Return the value of `xa_tables` after a step, which is None outside a transaction."""
        if step.kind == b"xa" and step.word(1) in (b"start", b"begin"):
            is_resumed = any(term.keyword in (b"resume", b"join") for term in step.terms)
            return tables if is_resumed else set()
        if step.kind == b"xa" and step.word(1) in (b"prepare", b"commit", b"rollback"):
            return None
        if tables is None or step.target is None or step.target in self._keyed:
            return tables
        return tables | {step.target} if len(tables) < ITEMS_MAX else tables

    def _xa_tables_at(self, request: Request, verb: bytes) -> set[Name]:
        """Return the tables written so far where the request runs XA with this verb."""
        written, tables = set[Name](), self.xa_tables
        for step in request.steps:
            if step.kind == b"xa" and step.word(1) == verb:
                written |= tables or set()
            tables = self._xa_tables_after(step, tables)
        return written

    def unexamined_tables(self, request: Request) -> list[Name]:
        """Return the tables to ask about because the request has their transaction's XA END."""
        return sorted(self._xa_tables_at(request, b"end") - self._keyed)

    def on_keyless(self, table: Name, *, is_risky: bool) -> None:
        """Note a table without a key. `is_risky` says whether a replica could get stuck on it."""
        self._keyless = self._keyless | {table} if is_risky else self._keyless - {table}

    def on_keyed(self, table: Name) -> None:
        self._keyless.discard(table)
        if len(self._keyed) < ITEMS_MAX:
            self._keyed.add(table)

    def keyless_in_prepared(self, request: Request) -> Name | None:
        """Return a table without a key for which the request's XA PREPARE is refused, if any."""
        return min(self._xa_tables_at(request, b"prepare") & self._keyless, default=None)


def _hazards_of(request: Request) -> Iterator[Hazard]:
    return (hazard for step in request.steps for hazard in step.hazards)
