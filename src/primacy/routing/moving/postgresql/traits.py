"""What SQL text or stored code may do to the session that runs it. No I/O.

A *trait* is a direct effect, such as changing a setting. A *node* is a use of an object that may
run further code: `b"iorders"` is an insert into `orders`, which may fire triggers. `code_graph.py`
finds the traits to which a node leads.

All names are in lower case and in UTF-8, and have no schema. Objects that share a name therefore
count as one, which can end a session needlessly but never hides anything.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from primacy.routing.moving.postgresql import known
from primacy.routing.moving.postgresql.known import Effect

NAME_BYTES_MAX = 63

CALL, READ, WRITE, OPERATOR = b"c", b"r", b"w", b"o"
"""A node is one of these letters and a name: a function, a relation or type, or an operator.

Writing to a table runs its defaults, checks and index expressions.
"""
INSERT, UPDATE, DELETE, TRUNCATE = b"i", b"m", b"d", b"t"
"""These stand for a table's triggers and rules."""
EVERY_WRITE = (WRITE, INSERT, UPDATE, DELETE, TRUNCATE)
ANY = b"\xff"
"""Stands for a name, or a part of one, that is computed."""
DEFINITION = b"e"
"""The node for the event triggers that any definition fires."""
UNKNOWN_CODE = b"u"
"""The node for a command that is computed as a whole, and so may use any unlogged table."""

_WAITING_COMMITS = (None, b"on", b"true", b"yes", b"1", b"remote_apply")


class Kind(Enum):
    CHANGES = auto()
    """It may change something that the server can list."""
    SETS = auto()
    """It sets the named setting for the session."""
    DEFINES = auto()
    """It sets the named custom setting for a transaction, which leaves it empty afterwards."""
    MENTIONS = auto()
    """It reads the named custom setting, or defines code that uses it."""
    COMPUTES_SETTING = auto()
    """It may set a setting whose name is computed."""
    OTHER_STATE = auto()
    """It uses the named thing, whose effect can be neither read nor repeated."""
    SEQUENCE = auto()
    """It may set the values that `currval` and `lastval` return."""
    WRITES = auto()
    WEAK_COMMIT = auto()
    """It lets commits return before a replica has them."""
    UNLOGGED = auto()
    """It uses the named unlogged table or sequence."""
    UNREAD = auto()
    """It calls a function, named by its OID, whose body the router has not read yet."""


class Trait(NamedTuple):
    kind: Kind
    name: bytes = b""
    origin: bytes = b""
    """The stored code that has this trait, if it can end a session."""


CHANGES, WRITES = Trait(Kind.CHANGES), Trait(Kind.WRITES)
ENDING_KINDS = (Kind.COMPUTES_SETTING, Kind.OTHER_STATE)


def node(kind: bytes, name: bytes) -> bytes:
    return kind + name[:NAME_BYTES_MAX].lower()


@dataclass(slots=True)
class Findings:
    """The traits of some code itself, and the nodes through which it may have more."""

    nodes: set[bytes] = field(default_factory=set)
    traits: set[Trait] = field(default_factory=set)

    def add_setting(self, name: bytes | None, value: bytes | None, *, is_local: bool) -> None:
        """Record an assignment, for the transaction if `is_local` and otherwise for the session.

        `name` is None if it is computed. `value` is None for the default, and `ANY` if it is
        computed. A name with a dot is that of a custom setting.
        """
        if name is None or ANY in name:
            if not is_local:
                self.traits |= {CHANGES, Trait(Kind.COMPUTES_SETTING)}
            return
        if known.SETTINGS.get(name) is Effect.ENDS:
            self.traits.add(Trait(Kind.OTHER_STATE, b"SET " + name))
        if name == b"synchronous_commit" and not commits_wait(value):
            self.traits.add(Trait(Kind.WEAK_COMMIT))
        if not is_local:
            self.traits.add(CHANGES)
        if not is_local and value is not None:
            self.traits.add(Trait(Kind.SETS, name))
        elif b"." in name:
            self.traits.add(Trait(Kind.DEFINES, name))

    def add_call(self, name: bytes) -> None:
        """Record a call. The caller examines any arguments that name a setting or hold code."""
        self.nodes.add(node(CALL, name))
        effect = known.FUNCTIONS.get(name) or known.EXTENSION_FUNCTIONS.get(name)
        if effect is Effect.ASK:
            self.traits.add(CHANGES)
        elif effect is Effect.ENDS:
            self.traits.add(Trait(Kind.OTHER_STATE, name + b"()"))
        elif effect is Effect.SEQUENCE:
            self.traits |= {Trait(Kind.SEQUENCE), WRITES}
        elif name in known.WRITING_FUNCTIONS:
            self.traits.add(WRITES)

    def add_unknown_code(self) -> None:
        self.traits |= {CHANGES, WRITES, Trait(Kind.COMPUTES_SETTING), Trait(Kind.SEQUENCE)}
        self.nodes.add(UNKNOWN_CODE)


def commits_wait(value: bytes | None) -> bool:
    """Whether this value of `synchronous_commit` makes a commit survive a failover."""
    return (value and value.lower()) in _WAITING_COMMITS
