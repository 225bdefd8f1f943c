"""A shard's catalog as a list of entries, and the statements that remove a difference.

Each engine's `Dump` lists the entries of one shard. Those of the first shard are *wanted*, and are
matched by label with the *actual* ones of another. A missing entry is created, an extra one is
removed, and a different one is replaced. A difference that has no safe statement is only reported.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Self

from primacy.errors import Rejected
from primacy.sharding.sessions import ShardSession

PASSWORD = "'<its password on the first shard>'"
"""It stands for a role's password in the statements that are shown."""


class Phase(IntEnum):
    """The order in which entries are created."""

    ROLE = 1
    ROLE_PROPERTY = 2
    OBJECT = 3
    OWNER = 4
    PRIVILEGE = 5


@dataclass(frozen=True, slots=True)
class Entry:
    """An object, or one aspect of it, such as its owner."""

    label: str
    """Its name in messages, such as "index by_name"."""
    text: str
    """The definition. Equal texts mean equal entries."""
    create: Sequence[str]
    """Empty if no statement can create it."""
    phase: Phase = Phase.OBJECT
    part_of: str = ""
    """The label of the object whose aspect it is."""
    role: str = ""
    """The role that it describes. Roles that the first shard does not use are not compared."""
    kind: str = ""
    """The engine's own word for it, such as "VIEW", by which its `Dump` chooses statements."""
    secret: str = field(default="", repr=False)
    """What replaces `PASSWORD` in its statements, if the registered user may read that."""

    @property
    def is_right(self) -> bool:
        """Whether it concerns access rights, as roles, owners and privileges do."""
        return self.phase != Phase.OBJECT


@dataclass(frozen=True, slots=True)
class Step:
    """Statements that belong together."""

    entry: Entry
    statements: Sequence[str]

    @property
    def is_for_roles(self) -> bool:
        return self.entry.phase <= Phase.ROLE_PROPERTY

    def executable(self) -> list[str]:
        """The statements with the real password. Raises `Rejected` if that is unknown."""
        if self.entry.phase != Phase.ROLE or not any(PASSWORD in each for each in self.statements):
            return list(self.statements)
        if not self.entry.secret:
            raise Rejected(f"it may not read the password of the {self.entry.label}", hint="")
        return [each.replace(PASSWORD, self.entry.secret) for each in self.statements]


@dataclass(frozen=True, slots=True)
class Difference:
    entry: Entry
    """`wanted` if there is one, and otherwise `actual`."""
    wanted: Entry | None
    actual: Entry | None
    first: str
    """The name of the first shard. `shard` is that of the one that differs."""
    shard: str
    before: Sequence[str]
    """The statements that remove the shard's own version."""
    after: Sequence[str]
    """The statements that then create the first shard's version."""

    @property
    def label(self) -> str:
        return self.entry.label

    @property
    def is_repairable(self) -> bool:
        return bool(self.before or self.after)

    def __str__(self) -> str:
        # A dump has no entry for the privileges that an object has by default.
        if (self.wanted and self.actual) or self.label.startswith("access to "):
            return f"{self.label} differs between {self.first} and {self.shard}"
        return f"{self.label} is missing on {self.shard if self.wanted else self.first}"


def in_order(differing: Sequence[Difference]) -> list[Step]:
    """The steps for one shard. Whatever depends on an entry is removed before it."""
    ordered = sorted(differing, key=lambda each: each.entry.phase)
    removals = [Step(each.entry, each.before) for each in reversed(ordered) if each.before]
    creations = [Step(each.entry, each.after) for each in ordered if each.after]
    steps = [*removals, *creations]
    # Roles go first, since the other steps may name them.
    return sorted(steps, key=lambda each: not each.is_for_roles)


def by_label(entries: Iterable[Entry]) -> dict[str, Entry]:
    """Index entries by label, adding an apostrophe to a label that is already taken.

    Two objects can have one label if their names contain dots or spaces.
    """
    labelled: dict[str, Entry] = {}
    for each in entries:
        label = each.label
        while label in labelled:
            label += "'"
        labelled[label] = each
    return labelled


class Dump(ABC):
    """The catalog of one shard, with a session that nothing else uses."""

    def __init__(self, shard: str, session: ShardSession, url: str) -> None:
        self.shard = shard
        self.session = session
        self.notes: list[str] = []
        """What could not be read, and is therefore not compared."""
        self._url = url

    def compare(self, original: Self) -> list[Difference]:
        """List how this shard differs from `original`, the dump of the first shard."""
        wanted = by_label(original.entries_for(self))
        return compared(wanted, by_label(self.entries()), self, original.shard)

    def run(self, steps: Sequence[Step]) -> None:
        """Run the steps in one transaction, as far as the engine has those for its catalog."""
        with self.session.transaction():
            for step in steps:
                for sql in self._prepared(step):
                    self.session.execute(sql)

    def _prepared(self, step: Step) -> list[str]:
        """Return the statements to run for a step. An engine may add its own around them."""
        return step.executable()

    @abstractmethod
    def read(self) -> None:
        """Read the catalog, or read it again."""

    @abstractmethod
    def entries(self) -> list[Entry]:
        """In an order in which they can be created."""

    def entries_for(self, other: Self) -> list[Entry]:  # noqa: ARG002 - SQLite's have no such names.
        """What `other` must have. Its database and its registered user may have other names."""
        return self.entries()

    def is_equivalent(self, wanted: Entry, actual: Entry) -> bool:  # noqa: ARG002 - for PostgreSQL.
        """Whether two different texts can come from one definition."""
        return False

    @abstractmethod
    def removal(self, entry: Entry) -> Sequence[str]:
        """The statements that remove an entry. There are none if that could lose rows."""

    def replacement(self, wanted: Entry, actual: Entry) -> tuple[Sequence[str], Sequence[str]]:
        """The statements that remove `actual` and create `wanted`.

        Both are empty unless both steps are possible, so nothing is removed that cannot be created
        again.
        """
        removal = self.removal(actual) if wanted.create else ()
        return removal, wanted.create if removal else ()


def compared(
    wanted: Mapping[str, Entry], actual: Mapping[str, Entry], copy: Dump, first: str
) -> list[Difference]:
    """List how `copy` differs from the shard named `first`. The mappings are keyed by label."""
    # An entry that describes no role has the empty one, and is always compared.
    compared_roles = {"", *(each.role for each in wanted.values())}
    differing = []
    # The first shard's entries in their order, followed by those that only the copy has.
    for label, entry in {**wanted, **actual, **wanted}.items():
        on_first, on_copy = wanted.get(label), actual.get(label)
        change: tuple[Sequence[str], Sequence[str]]
        if on_first and on_copy:
            if on_first.text == on_copy.text or copy.is_equivalent(on_first, on_copy):
                continue
            change = copy.replacement(on_first, on_copy)
        elif entry.role in compared_roles:
            change = ((), entry.create) if on_first else (copy.removal(entry), ())
        else:
            continue
        differing.append(Difference(entry, on_first, on_copy, first, copy.shard, *change))
    return differing
