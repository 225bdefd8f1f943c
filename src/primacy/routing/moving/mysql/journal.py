"""Knows a MySQL session's state from its requests alone, for use after a crash. No I/O.

Asking an idle session's server would change `ROW_COUNT()` and the like, and release its locks. So
the router keeps the SET and USE statements with constant values, and gives up at any statement that
is not known to leave the session as it was. `stored_code.py` covers the code that statements run.

The journal begins at the last reading. After a crash, the stored code is read from the new primary,
so code that was dropped before the crash is missed. A connection that a running server has closed
stays closed.

A `Step` is one statement of a request, and its `kind` is its first keyword. A *reading* asks the
server for the whole state.
"""

from collections.abc import Hashable
from dataclasses import dataclass

from primacy.routing.moving.mysql import catalog, server_lists
from primacy.routing.moving.mysql.assignments import NAMES, Assignment, Scope
from primacy.routing.moving.mysql.code import quoted
from primacy.routing.moving.mysql.effects import Trait, term_at
from primacy.routing.moving.mysql.packets import Command
from primacy.routing.moving.mysql.sql_text import Request, Step

ENTRIES_MAX = 100
ENTRY_BYTES_MAX = 4096

# The first words of statements that leave no state, unless their `effects` say otherwise.
_HARMLESS = frozenset(
    b"select insert update delete replace with values table do load begin start commit rollback"
    b" savepoint release show explain describe desc create alter drop truncate rename analyze check"
    b" checksum optimize repair grant revoke kill call help signal xa".split()
) | {b""}
_RECORDED_ELSEWHERE = frozenset(b"prepare deallocate lock unlock handler flush".split())
"""`Facts` knows what these leave."""
_PARSING = frozenset((NAMES, b"sql_mode", b"character_set_connection", *catalog.CHARACTER_SETS))
"""The variables that decide how the text of later statements is read."""
_REPEATABLE = server_lists.MOVABLE_VARIABLES | _PARSING


@dataclass(frozen=True, slots=True)
class _Entry:
    key: Hashable
    """What the entry assigns: a set of variables, or the code of the command."""
    payload: bytes
    changes_parsing: bool = False
    has_user_variable: bool = False
    reads_itself: bool = False


class Journal:
    """The commands that lead from a session's last known state to its present one."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        # False once the journal has given up. Only a new journal, after a reading, is complete
        # again.
        self.is_complete = True

    @property
    def commands(self) -> list[bytes]:
        """The payloads to send again, in this order."""
        return [entry.payload for entry in self._entries]

    def give_up(self) -> None:
        """Note that the state cannot be known without asking the server."""
        self.is_complete = False
        self._entries.clear()

    def on_step(self, step: Step, *, has_failed: bool = False) -> None:
        """Take a statement that has run: record it, ignore it, or give up."""
        if step.kind == b"use":
            if not has_failed:
                self.on_use(bytes([Command.QUERY]) + b"USE " + quoted(term_at(step.terms, 1).name))
        elif step.assignments is not None and not has_failed:
            self._on_set(step, step.assignments)
        elif step.kind in _RECORDED_ELSEWHERE or (step.kind, step.word(1)) == (b"drop", b"prepare"):
            if has_failed and step.kind == b"prepare":
                self.give_up()
        elif step.effects.leaves_state or step.kind not in (*_HARMLESS, b"execute"):
            self.give_up()

    def on_unseen(self, request: Request) -> None:
        """Take a request of which any part may or may not have run."""
        if request.effects.leaves_state or not all(s.kind in _HARMLESS for s in request.steps):
            self.give_up()

    def on_use(self, payload: bytes) -> None:
        self._add(_Entry(Command.INIT_DB, payload))

    def on_reset(self) -> None:
        """Record COM_RESET_CONNECTION, which undoes all but the choice of the default database."""
        self._entries = [each for each in self._entries if each.key is Command.INIT_DB]
        self._add(_Entry(Command.RESET_CONNECTION, bytes([Command.RESET_CONNECTION])))

    def _on_set(self, step: Step, assignments: tuple[Assignment, ...]) -> None:
        """Record a SET if repeating its text gives the same values, and otherwise give up."""
        # `Facts` keeps track of a mode that applies only to the next transaction.
        if all(each.scope is Scope.NEXT_TRANSACTION and each.is_constant for each in assignments):
            return None
        text, names = step.exact_text, frozenset((each.scope, each.name) for each in assignments)
        is_repeatable = (
            all(map(_is_repeatable, assignments)) and Trait.LOCKS not in step.effects.traits
        )
        if text is None or not is_repeatable:
            return self.give_up()
        entry = _Entry(
            key=names,
            payload=bytes([Command.QUERY]) + text,
            changes_parsing=any(s is Scope.SESSION and name in _PARSING for s, name in names),
            has_user_variable=any(scope is Scope.USER for scope, _ in names),
            reads_itself=any(each.reads_itself for each in assignments),
        )
        return self._add(entry)

    def _add(self, entry: _Entry) -> None:
        """Append an entry, and drop an earlier one that assigns the same variables.

        The earlier one stays if the new value is computed from it, or if it changed how a later
        entry's value was parsed.
        """
        if not self.is_complete:
            return
        entries = self._entries
        for index, old in enumerate(entries):
            if old.key != entry.key or entry.reads_itself:
                continue
            later = (entry, *entries[index + 1 :])
            is_read = any(each.reads_itself or each.has_user_variable for each in later)
            if not (old.changes_parsing and is_read):
                del entries[index]
                break
        entries.append(entry)
        if len(entries) > ENTRIES_MAX or len(entry.payload) > ENTRY_BYTES_MAX + 1:
            self.give_up()


def _is_repeatable(assignment: Assignment) -> bool:
    is_known = assignment.scope is Scope.SESSION and assignment.name in _REPEATABLE
    return assignment.is_constant and (is_known or assignment.scope is Scope.USER)
