"""Finds what a piece of SQL may do to a session, for statements and stored code alike. No I/O.

The result tells the router what to ask the server about. Where the text is ambiguous, it names too
much rather than too little.

The SQL is not parsed. `code.py` reduces it to *terms*: names and keywords, each with the sign
before it (`prefix`, such as `@@`) and after it (`follower`, such as `=`). The functions that take a
set of `traits` add to it.

An argument `words` has each term's keyword, or an empty string for a function call. To *draw* from
a sequence is to take its next value.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum, auto
from itertools import islice
from typing import NamedTuple

import msgspec

from primacy.routing.moving.mysql import catalog
from primacy.routing.moving.mysql.code import Term, folded, quoted

NAMES_MAX = 5000
"""A session that has used more names may have run any stored code."""
ITEMS_MAX = 1000
"""For the variables, tables and statements that the router asks a server about."""

CALLED, WRITTEN = b"(", b"!"
"""The suffixes of a name that is called as a function, or occurs in a write or a CALL."""


class Trait(StrEnum):
    """A property of a piece of SQL as a whole."""

    DYNAMIC = auto()
    """It may run SQL whose text is not known."""
    WRITES = auto()
    LOCKS = auto()
    CREATES_TEMPORARY = auto()
    SETS_ROLE = auto()
    SETS_TRANSACTION = auto()
    """It may set the mode of the next transaction."""
    HAS_PACKAGE_VARIABLES = auto()


class Value(StrEnum):
    """Something that a statement leaves for later ones to read, by the name that users know."""

    ROW_COUNT = "ROW_COUNT()"
    FOUND_ROWS = "FOUND_ROWS()"
    CONDITIONS = "the warnings"
    INSERT_ID = "LAST_INSERT_ID()"
    LAST_GTID = "@@last_gtid"
    PROFILES = "the profiles"
    CONNECTION_ID = "CONNECTION_ID()"


class Name(NamedTuple):
    """A table or sequence. An empty database stands for the default one."""

    database: bytes
    name: bytes

    def within(self, database: bytes) -> Name:
        """Return the name with `database` in place of the default one."""
        return Name(self.database or database, self.name)

    def __bytes__(self) -> bytes:
        return b".".join(quoted(part) for part in self if part)

    def __str__(self) -> str:
        return b".".join(filter(None, self)).decode(errors="replace")


class Effects(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one piece of SQL may do. A *folded* name depends on neither case nor character set."""

    names: frozenset[bytes] = frozenset()
    """All its names, folded, through which it can reach stored code."""
    traits: frozenset[Trait] = frozenset()
    settings: frozenset[bytes] = frozenset()
    """The system variables that it may assign."""
    variables: frozenset[bytes] = frozenset()
    """The user variables that it may assign."""
    tables: frozenset[Name] = frozenset()
    """The names that it may give to a temporary table."""
    prepared: frozenset[bytes] = frozenset()
    """The names under which it may prepare or deallocate a statement."""
    sequences_read: frozenset[Name] = frozenset()
    """The sequences whose previous value it may read without having drawn one itself."""
    sequences_drawn: frozenset[Name] = frozenset()
    values: frozenset[Value] = frozenset()
    """For stored code, the values that it may read as its caller has left them."""

    @property
    def leaves_state(self) -> bool:
        """Whether the SQL itself may change the session, beyond writing data."""
        has_names = self.settings or self.variables or self.prepared
        return bool(has_names or self.traits - {Trait.WRITES})


@dataclass(slots=True, repr=False)
class Possible:
    """The sum of many `Effects`, of bounded size."""

    names: set[bytes] = field(default_factory=set)
    traits: set[Trait] = field(default_factory=set)
    settings: set[bytes] = field(default_factory=set)
    variables: set[bytes] = field(default_factory=set)
    tables: set[Name] = field(default_factory=set)
    prepared: set[bytes] = field(default_factory=set)

    @property
    def may_run_any_code(self) -> bool:
        return len(self.names) > NAMES_MAX or Trait.DYNAMIC in self.traits

    def add_names(self, names: frozenset[bytes]) -> None:
        """Add names until there are more than `NAMES_MAX`, after which they no longer matter."""
        if len(self.names) <= NAMES_MAX:
            self.names |= names if len(names) <= NAMES_MAX else set(islice(names, NAMES_MAX + 1))

    def add(self, effects: Effects, database: bytes) -> None:
        """Add all but the names. Beyond the limit, the SQL counts as unknown."""
        self.traits |= effects.traits
        self.settings |= effects.settings
        self.variables |= effects.variables
        self.tables |= {table.within(database) for table in effects.tables}
        self.prepared |= effects.prepared
        for members in (self.variables, self.tables, self.prepared):
            if len(members) > ITEMS_MAX:
                members.clear()
                self.traits.add(Trait.DYNAMIC)


_WRITING = frozenset(b"insert update delete replace load call".split())
_WITH_SET_CLAUSE = frozenset(b"insert update replace load signal resignal".split())
_WITH_OUTPUT = frozenset(b"load call diagnostics execute".split())
_EXPRESSIONS = _WRITING | frozenset(b"select with do set create alter grant revoke return".split())
"""Statements that contain no other, except after `SET STATEMENT ... FOR`."""
_TRANSACTION_MODES = frozenset(
    b"tx_isolation tx_read_only transaction_isolation transaction_read_only".split()
)
_FUNCTION_VALUES = {
    b"row_count": Value.ROW_COUNT,
    b"found_rows": Value.FOUND_ROWS,
    b"last_insert_id": Value.INSERT_ID,
    b"connection_id": Value.CONNECTION_ID,
}
_VARIABLE_VALUES = {
    b"warning_count": Value.CONDITIONS,
    b"error_count": Value.CONDITIONS,
    b"identity": Value.INSERT_ID,
    b"last_insert_id": Value.INSERT_ID,
    b"last_gtid": Value.LAST_GTID,
}
_SHOWN_VALUES = {b"warnings": Value.CONDITIONS, b"errors": Value.CONDITIONS}
_SHOWN_VALUES |= {b"count": Value.CONDITIONS, b"profile": Value.PROFILES}
_SHOWN_VALUES |= {b"profiles": Value.PROFILES}
_REPLACED_BY = {
    b"insert": Value.INSERT_ID,
    b"replace": Value.INSERT_ID,
    b"select": Value.FOUND_ROWS,
}
"""The value to which each kind of statement gives a new content."""
_NO_TERM = Term(b"", b"", b"", b"")


def merged(parts: Iterable[Effects]) -> Effects:
    """Return the effects of running the parts in this order."""
    fields: dict[str, set[object]] = {name: set() for name in Effects.__struct_fields__}
    for part in parts:
        fields["sequences_read"] |= part.sequences_read - fields["sequences_drawn"]
        for name, members in fields.items():
            if name != "sequences_read":
                members |= getattr(part, name)
    return Effects(**{name: frozenset(members) for name, members in fields.items()})  # type: ignore[arg-type]  # Mixed sets.


def effects_of(terms: Sequence[Term], *, may_call_by_name: bool = False) -> Effects:
    """Return the effects of one statement.

    `may_call_by_name` is for code in which a name alone can call a procedure, as in Oracle mode.
    """
    # Neither a function such as `REPLACE(...)` nor `FOR UPDATE` is a write.
    words = [b"" if term.follower == CALLED else term.keyword for term in terms]
    is_write = any(
        word in _WRITING and words[index - 1 : index] != [b"for"]
        for index, word in enumerate(words)
    )
    name_terms = [term for term in terms if term.prefix in (b"", b".")]
    names = {folded(term.name) for term in name_terms}
    if is_write or may_call_by_name:
        names |= {name + WRITTEN for name in names}
    names |= {folded(term.name) + CALLED for term in name_terms if term.follower == CALLED}
    traits = {Trait.WRITES} if is_write else set()
    if b"get_lock" + CALLED in names:
        traits.add(Trait.LOCKS)
    settings, variables = _assigned_variables(terms, words, traits)
    sequences_read, sequences_drawn = _sequences(terms)
    return Effects(
        names=frozenset(names),
        settings=frozenset(settings),
        variables=frozenset(variables),
        tables=frozenset(_temporary_tables(terms, words, traits)),
        prepared=frozenset(_statement_names(terms, words, traits)),
        sequences_read=frozenset(sequences_read),
        sequences_drawn=frozenset(sequences_drawn),
        traits=frozenset(traits),
    )


def values_read(terms: Sequence[Term]) -> frozenset[Value]:
    """Return the values of earlier statements that this one asks for."""
    values = set()
    for index, term in enumerate(terms):
        name, before = term.name.lower(), term_at(terms, index - 1)
        if term.prefix == b"@@" or (term.prefix == b"." and before.prefix == b"@@"):
            values.add(_VARIABLE_VALUES.get(name))
        elif term.follower == CALLED and not term.prefix:
            values.add(_FUNCTION_VALUES.get(name))
    first, second = term_at(terms, 0).keyword, term_at(terms, 1).keyword
    if first == b"show":
        values.add(_SHOWN_VALUES.get(second))
    elif first == b"get":
        values.add(Value.CONDITIONS)
        values.update(Value.ROW_COUNT for term in terms if term.keyword == b"row_count")
    return frozenset(filter(None, values))


def inherited_values(statements: Iterable[Sequence[Term]]) -> frozenset[Value]:
    """Return the values that a body reads before one of its own statements has replaced them."""
    inherited: set[Value] = set()
    not_yet_replaced = {Value.INSERT_ID, Value.FOUND_ROWS}
    for terms in statements:
        inherited |= values_read(terms) & not_yet_replaced
        for term in terms:
            if term.follower != CALLED or term.keyword == b"select":
                not_yet_replaced.discard(_REPLACED_BY.get(term.keyword))
    return frozenset(inherited)


def term_at(terms: Sequence[Term], index: int) -> Term:
    """Return a term, or an empty one if `index` is out of range."""
    return terms[index] if 0 <= index < len(terms) else _NO_TERM


def name_at(terms: Sequence[Term], index: int) -> Name:
    """Return the name, qualified or not, that begins at `index`."""
    first, second = term_at(terms, index), term_at(terms, index + 1)
    return Name(first.name, second.name) if second.prefix == b"." else Name(b"", first.name)


def _assigned_variables(
    terms: Sequence[Term], words: list[bytes], traits: set[Trait]
) -> tuple[set[bytes], set[bytes]]:
    """Return the system variables and the user variables that the statement may assign.

    `=` assigns in a SET statement, but not in the SET clause of a write. `:=` always does. A user
    variable can also receive output, as in SELECT ... INTO or CALL.
    """
    settings: set[bytes] = set()
    variables = set()
    # What the terms so far have shown: a verb whose SET is only a clause, a SET statement, and a
    # place where a user variable receives output.
    has_set_clause = is_in_set = is_output = False
    for index, (term, word) in enumerate(zip(terms, words, strict=True)):
        following = term_at(terms, index + 1)
        has_set_clause |= word in _WITH_SET_CLAUSE
        is_output |= word in _WITH_OUTPUT or (word == b"into" and not has_set_clause)
        is_output &= word != b"from"
        is_set_verb = word == b"set" and not has_set_clause
        if is_set_verb and term_at(terms, index - 1).keyword != b"character":
            is_in_set = following.keyword != b"statement"
            settings |= _set_by_keyword(terms[index + 1 : index + 3], traits)
        is_target = term.follower == b":=" or (is_in_set and term.follower == b"=")
        if term.prefix == b"@":
            if is_target or is_output:
                variables.add(term.name.lower())
        elif is_target and (name := term.name.lower()) in catalog.VARIABLES:
            if term.prefix != b"." or term_at(terms, index - 1).prefix == b"@@":
                settings.add(name)
            if term.prefix == b"@@" and name in _TRANSACTION_MODES:
                traits.add(Trait.SETS_TRANSACTION)
    return settings, variables


def _set_by_keyword(following: Sequence[Term], traits: set[Trait]) -> frozenset[bytes]:
    """Return the variables that a form such as `SET NAMES` assigns, given the terms after SET."""
    first, second = (term_at(following, i) for i in range(2))
    if first.follower in (b"=", b":="):
        return frozenset()
    if first.keyword == b"transaction":
        traits.add(Trait.SETS_TRANSACTION)
    elif first.keyword == b"role":
        traits.add(Trait.SETS_ROLE)
    elif first.keyword in (b"names", b"charset", b"character", b"char"):
        return frozenset(catalog.CHARACTER_SETS)
    return _TRANSACTION_MODES if second.keyword == b"transaction" else frozenset()


def _temporary_tables(
    terms: Sequence[Term], words: list[bytes], traits: set[Trait]
) -> Iterable[Name]:
    """Yield the names in CREATE TEMPORARY, and those to which a table may be renamed."""
    is_renaming = b"rename" in words
    for index, word in enumerate(words):
        if word == b"temporary" and words[index - 1 : index] in ([b"create"], [b"replace"]):
            traits.add(Trait.CREATES_TEMPORARY)
            # The name follows `TEMPORARY TABLE`, or `TEMPORARY TABLE IF NOT EXISTS`.
            has_condition = words[index + 2 : index + 4] == [b"if", b"not"]
            yield name_at(terms, index + (5 if has_condition else 2))
        elif is_renaming and word in (b"rename", b"to", b"as"):
            yield name_at(terms, index + 1)


def _statement_names(
    terms: Sequence[Term], words: list[bytes], traits: set[Trait]
) -> Iterable[bytes]:
    """Yield the names in PREPARE and DEALLOCATE. An EXECUTE adds `Trait.DYNAMIC`."""
    for index, word in enumerate(words):
        is_preparing = word == b"prepare" and term_at(terms, index + 2).keyword == b"from"
        if is_preparing or (word == b"prepare" and words[index - 1] in (b"drop", b"deallocate")):
            yield term_at(terms, index + 1).name.lower()
        elif word == b"execute" and _begins_statement(terms, index):
            traits.add(Trait.DYNAMIC)


def _begins_statement(terms: Sequence[Term], index: int) -> bool:
    """Whether a word that is not reserved may begin a statement, instead of naming a column."""
    return terms[0].keyword not in _EXPRESSIONS or term_at(terms, index - 1).keyword == b"for"


def _sequences(terms: Sequence[Term]) -> tuple[set[Name], set[Name]]:
    """Return `Effects.sequences_read` and `Effects.sequences_drawn`.

    The forms are `s.NEXTVAL`, `NEXTVAL(s)` and `NEXT VALUE FOR s`, and their counterparts for the
    previous value.
    """
    read: set[Name] = set()
    drawn: set[Name] = set()
    for index, term in enumerate(terms):
        word = term.name.lower()
        if word not in (b"nextval", b"lastval", b"currval", b"next", b"previous"):
            continue
        if term.prefix == b"." and word in (b"nextval", b"currval"):
            # The name precedes `.NEXTVAL`, and has two terms if it includes a database.
            name = name_at(terms[:index], index - 1 - (terms[index - 1].prefix == b"."))
        elif term.follower == CALLED and word in (b"nextval", b"lastval") and not term.prefix:
            name = name_at(terms, index + 1)
        elif [each.keyword for each in terms[index + 1 : index + 3]] == [b"value", b"for"]:
            name = name_at(terms, index + 3)
        else:
            continue
        if word.startswith(b"next"):
            drawn.add(name)
        elif name not in drawn:
            read.add(name)
    return read, drawn
