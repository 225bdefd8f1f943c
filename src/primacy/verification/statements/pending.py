"""The subjects that a node's log has left pending. No I/O."""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Literal, NamedTuple

import msgspec

from primacy.engines.mariadb.binlog.statements import SchemaChange
from primacy.sqlwire.schema_changes import Named
from primacy.verification.mysql.definitions import LOCAL_SCHEMAS

ROWS = "rows"
ENTRIES_MAX = 5000
"""Beyond this, a subject that is not binding is left to the next comparison of all data."""
CRASH = "a crash of the primary"
FAILURE = "a change of a table or an account that failed"

State = Literal["waiting", "inconclusive", "doubted", "differs", "lasting"]
"""`inconclusive`: the check must be repeated. `doubted`: a definition seems to differ, which is
confirmed a moment later. `differs`: the rows differ, and the primary can repair them."""


class Subject(NamedTuple):
    kind: str
    """`ROWS`, "all", or the kind of a `Named` object."""
    schema: str = ""
    name: str = ""

    def __str__(self) -> str:
        name = ".".join(filter(None, self[1:]))
        words = {ROWS: f"the rows of {name}", "all": "the definitions", "account": "the accounts"}
        return words.get(self.kind, f"the definition of {name}")


ALL = Subject("all")
"""All definitions and accounts."""


class Entry(msgspec.Struct, kw_only=True):
    subject: Subject
    ident: str
    """Identifies the subject's statement on every node. A renamed table keeps it."""
    as_of: str = ""
    """Identifies the last later statement that may have changed the definition indirectly."""
    cause: str
    """The statement or the crash, in words that can follow "after"."""
    is_binding: bool = False
    is_own: bool = False
    """Whether this node has the result that counts."""
    state: State = "waiting"
    since_s: float = 0.0
    """When it got its state on this node."""

    @property
    def bars_copy(self) -> bool:
        return self.is_binding or self.state in ("doubted", "lasting")

    def __str__(self) -> str:
        differs = self.state in ("differs", "lasting")
        found = "a check has found a difference in" if differs else "no check has confirmed"
        return f"{found} {self.subject} after {self.cause}"


def identify(*parts: object) -> str:
    return sha256(ascii(parts).encode()).hexdigest()[:32]


class Pending:
    def __init__(self, entries: Iterable[Entry] = (), doubt_count: int = 0) -> None:
        self.entries = {each.subject: each for each in entries}
        self.doubt_count = doubt_count
        """How many statements of other nodes may have computed rows here."""
        self.has_bound = any(each.is_binding for each in self.entries.values())
        """Set by each binding subject, until the owner clears it."""
        self.alteration_count = 0
        """How many statements may have renamed an object or changed another's definition."""

    def add(self, changes: Sequence[SchemaChange], statement: Entry) -> set[Subject]:
        """Enter what one statement names, and return the binding subjects among that.

        `statement` has the fields that its entries share.
        """
        changes = [it for it in changes if it.named is None or it.named.schema not in LOCAL_SCHEMAS]
        is_altering = any(it.named is None or not it.named.is_whole_table for it in changes)
        self.alteration_count += is_altering
        # A table's definition has the names of the tables and columns to which it refers.
        for entry in self.entries.values() if is_altering else [self.entries.get(ALL)]:
            if entry is not None and changes:
                entry.as_of = statement.ident
        subjects = set()
        for named, cause in changes:
            shared = msgspec.structs.replace(statement, cause=cause)
            subjects |= self._add(named, shared) if named else {self.enter(ALL, shared, binds=True)}
        return {each for each in subjects if each in self.entries and self.entries[each].is_binding}

    def _add(self, named: Named, statement: Entry) -> set[Subject]:
        definition, rows = Subject(*named[:3]), Subject(ROWS, named.schema, named.name)
        if named.is_dropped:  # No node has it afterwards.
            inner = [it for it in self.entries if not named.name and it.schema == named.schema]
            for each in (definition, rows, *inner):
                self.entries.pop(each, None)
            return set()
        subjects = {self.enter(definition, statement, binds=named.is_doubtful)}
        former = named.rows_from and self.entries.get(Subject(ROWS, *named.rows_from))
        if former and named.is_renamed:
            del self.entries[former.subject]
            former.subject, self.entries[rows] = rows, former
            subjects.add(rows)
        elif former or named.may_change_rows:
            subjects.add(self.enter(rows, statement, binds=True))
        return subjects

    def enter(self, subject: Subject, statement: Entry, *, binds: bool) -> Subject:
        """Start the subject's check over, for this statement and any earlier one."""
        earlier = self.entries.get(subject)
        if earlier is not None and earlier.state == "lasting" and not statement.is_own:
            return subject
        entry = msgspec.structs.replace(
            statement,
            subject=subject,
            ident=identify(statement.ident, subject),
            is_binding=binds or (earlier is not None and earlier.bars_copy),
            cause=CRASH if earlier is not None and earlier.cause == CRASH else statement.cause,
        )
        if entry.is_binding or earlier is not None or len(self.entries) < ENTRIES_MAX:
            self.entries[subject] = entry
        self.has_bound |= binds
        self.doubt_count += subject.kind == ROWS and not entry.is_own
        return subject

    def has(self, entry: Entry) -> bool:
        """Whether no later statement has replaced or renamed an entry that was copied earlier."""
        current = self.entries.get(entry.subject)
        return current is not None and current.ident == entry.ident

    def conclude(self, entry: Entry, state: State | None, now_s: float) -> None:
        """Note the outcome for an entry that was copied earlier. None means that it has passed."""
        if not self.has(entry):
            return
        current = self.entries[entry.subject]
        if state is None:
            del self.entries[entry.subject]
        elif state != current.state and (
            entry.subject.kind == ROWS or current.as_of == entry.as_of
        ):
            current.state, current.since_s = state, now_s
