"""Finds the stored code that a session may have run, and what that can do to it. No I/O.

The router keeps the names that a session has used, and follows them through routines, views and the
triggers of tables that were written. The `Inventory` is a server's stored code, and the `Reach` is
the part to which those names lead. Computed SQL can reach any stored code.

`Effects` is what one piece of SQL may do, and `Possible` is the sum for a session. In their
`names`, the suffix `CALLED` marks a function call, and `WRITTEN` a name in a write or a CALL.

A *trait* is one kind of effect, such as writing or taking locks. `Trait.DYNAMIC` means *computed
SQL*, whose text is built at run time. To *draw* from a sequence is to take its next value, and to
*read* it is to ask for the value last drawn, which only the session's own server knows.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec
from msgspec import structs

from primacy.routing.moving.mysql import catalog
from primacy.routing.moving.mysql.code import folded, reader_for
from primacy.routing.moving.mysql.effects import (
    CALLED,
    NAMES_MAX,
    WRITTEN,
    Effects,
    Name,
    Possible,
    Trait,
    Value,
    effects_of,
    inherited_values,
    merged,
)

SYS = b"sys"


@dataclass(frozen=True, slots=True)
class Source:
    """A routine, trigger or view as the server's catalog has it."""

    kind: str
    database: bytes
    name: bytes
    subject: bytes
    """The name by which a statement reaches it: for a trigger, its table."""
    sql_mode: bytes
    body: bytes


class Code(msgspec.Struct, frozen=True):
    """One analysed routine, trigger or view. `label` reads like "the trigger shop.audit"."""

    label: str
    database: bytes
    key: bytes
    """The entry of `Effects.names` that reaches it. If it is empty, any session may have."""
    effects: Effects


class Inventory(msgspec.Struct, frozen=True, tag=True, dict=True):
    """What a server has that can affect sessions."""

    code: tuple[Code, ...] = ()
    """The objects that leave or read state, functions that write, and those that lead to them."""
    unknown_functions: frozenset[bytes] = frozenset()
    """Built-in and loadable functions that the catalog lacks, as entries of `Effects.names`."""
    sequences: dict[bytes, tuple[bytes, ...]] = {}
    """The names of each database's sequences, as far as a reading asks about them."""
    has_ansi_quotes: bool = False
    """MySQL's global mode has ANSI_QUOTES, so the router may have taken names for strings."""

    @cached_property
    def by_key(self) -> Mapping[bytes, list[Code]]:
        index: dict[bytes, list[Code]] = {}
        for each in self.code:
            index.setdefault(each.key, []).append(each)
        return index

    @cached_property
    def sequence_readers(self) -> Mapping[bytes, frozenset[Name]]:
        """The sequences that the routines and views of each key may read before they draw."""
        if not any(each.effects.sequences_read for each in self.code):
            return {}
        readers = {}
        for each in self.code:
            if not each.label.startswith("the trigger"):  # Its statement may draw by a default.
                reached = list(self._reached({each.key, folded(each.database)}))
                drawn = {s.within(c.database) for c in reached for s in c.effects.sequences_drawn}
                read = {s.within(c.database) for c in reached for s in c.effects.sequences_read}
                readers[each.key] = frozenset(read - drawn)
        return {key: names for key, names in readers.items() if names}

    @cached_property
    def value_readers(self) -> Mapping[bytes, frozenset[Value]]:
        """The values of its caller's earlier statements that the code of each key may read."""
        if not any(each.effects.values for each in self.code):
            return {}
        readers: dict[bytes, frozenset[Value]] = {}
        for each in self.code:
            for code in self._reached({each.key, folded(each.database)}):
                readers[each.key] = readers.get(each.key, frozenset()) | code.effects.values
        return {key: values for key, values in readers.items() if values}

    def reach(self, own: Possible) -> Reach:
        """Return what a session may have done, given `own`, the effects of its own statements.

        If the names that it has used are not all known, any code counts, except that the server's
        routines in `sys` must be named.
        """
        reached = tuple(self._reached(own.names))
        is_dynamic = any(Trait.DYNAMIC in each.effects.traits for each in reached)
        if is_dynamic or own.may_run_any_code or self.has_ansi_quotes:
            named = set(map(id, reached))
            reached += tuple(e for e in self.code if id(e) not in named and e.database != SYS)
        has_all_names = len(own.names) <= NAMES_MAX and not self.has_ansi_quotes
        return Reach(own, reached, self.unknown_functions, has_all_names=has_all_names)

    def _reached(self, own_names: set[bytes]) -> Iterator[Code]:
        """Yield the code whose key and database are named, directly or by other such code."""
        # With the empty name, every session reaches the code whose key or database is empty.
        names = own_names | {b""}
        seen: set[int] = set()
        while fresh := [
            each
            for key in self.by_key.keys() & names
            for each in self.by_key[key]
            if id(each) not in seen and folded(each.database) in names
        ]:
            for each in fresh:
                seen.add(id(each))
                names |= each.effects.names
                yield each


class Reach:
    """What a session may have done, itself or through stored code."""

    def __init__(
        self,
        own: Possible,
        code: tuple[Code, ...],
        unknown: frozenset[bytes],
        *,
        has_all_names: bool,
    ) -> None:
        self._own, self._unknown, self._has_all_names = own, unknown, has_all_names
        self.code = code
        self.possible = Possible()
        self.possible.add(_as_effects(own), b"")
        for each in code:
            self.possible.add(each.effects, each.database)
        unmovable = unknown | {name + CALLED for name in catalog.UNMOVABLE_FUNCTIONS}
        used = unmovable & own.names | {n for each in code for n in unmovable & each.effects.names}
        self.unmovable_functions = sorted(n.removesuffix(CALLED).decode("latin-1") for n in used)

    def without_indirect_calls(self) -> Reach:
        """Narrow it for a session in which no stored code or computed SQL has run a CALL."""
        if not self._has_all_names:
            return self
        named = self._own.names
        code = (e for e in self.code if e.key in named or not e.label.startswith("the procedure"))
        return Reach(self._own, tuple(code), self._unknown, has_all_names=True)

    def blame(self, trait: Trait) -> str:
        """Name the stored code that has the trait, or else the session itself."""
        return next((each.label for each in self.code if trait in each.effects.traits), "it")


def _as_effects(own: Possible) -> Effects:
    return Effects(
        traits=frozenset(own.traits),
        settings=frozenset(own.settings),
        variables=frozenset(own.variables),
        tables=frozenset(own.tables),
        prepared=frozenset(own.prepared),
    )


def code_of(source: Source, engine: str) -> Code:
    """Analyse the body of a routine, trigger or view under its own SQL mode."""
    modes = source.sql_mode.split(b",")
    reader = reader_for(
        engine,
        has_escapes=b"NO_BACKSLASH_ESCAPES" not in modes,
        has_ansi_quotes=b"ANSI_QUOTES" in modes,
    )
    parts = [
        reader.terms(each) for each in reader.pieces(reader.code(reader.normalised(source.body)))
    ]
    by_name = b"ORACLE" in modes or source.kind == "VIEW"  # A write to a view reaches its tables.
    effects = merged(effects_of(terms, may_call_by_name=by_name) for terms in parts)
    effects = structs.replace(effects, values=inherited_values(parts))
    words = [term.keyword for term in parts[0][:2]] if parts else []
    first = next((word for word in words if word not in (b"as", b"is")), b"end")
    if source.kind == "PACKAGE BODY" and first not in (b"function", b"procedure", b"end"):
        # A package's body declares its variables and cursors before its routines.
        effects = structs.replace(effects, traits=effects.traits | {Trait.HAS_PACKAGE_VARIABLES})
    if source.database == SYS:  # These turn the binary log off only for their temporary tables.
        effects = structs.replace(effects, settings=effects.settings - {b"sql_log_bin"})
    suffix = {"FUNCTION": CALLED, "PROCEDURE": WRITTEN, "TRIGGER": WRITTEN}.get(source.kind, b"")
    label = f"the {source.kind.lower()} {Name(source.database, source.name)}"
    return Code(label, source.database, folded(source.subject) + suffix, effects)


def relevant(code: Iterable[Code], unknown_functions: frozenset[bytes]) -> tuple[Code, ...]:
    """Keep the objects that matter, and of their names those that lead to such an object."""
    keys = set(unknown_functions) | {name + CALLED for name in catalog.UNMOVABLE_FUNCTIONS}
    others, kept = list(code), list[Code]()
    # Each round adds the objects that name one which has been kept.
    while True:
        matters = [
            bool(each.effects.leaves_state or each.effects.sequences_read)
            or bool(each.effects.sequences_drawn or each.effects.values)
            or (each.key.endswith(CALLED) and Trait.WRITES in each.effects.traits)
            or not keys.isdisjoint(each.effects.names)
            for each in others
        ]
        if not any(matters):
            break
        kept += [each for each, is_kept in zip(others, matters, strict=True) if is_kept]
        others = [each for each, is_kept in zip(others, matters, strict=True) if not is_kept]
        keys |= {each.key for each in kept}
    keys |= {b"call", *(folded(each.database) for each in kept)}
    return tuple(
        structs.replace(
            each, effects=structs.replace(each.effects, names=each.effects.names & keys)
        )
        for each in kept
    )
