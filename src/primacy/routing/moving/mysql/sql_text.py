"""Reads a client's request into steps, one for each statement. No I/O.

The router needs to know what a request may do to the session (`effects.py`), and whether it may
be refused. Most requests are *ordinary*: queries, writes and transaction control that leave no
state behind.

This runs for every request, so results are cached by the request's *code*, which is its text
without strings, numbers and comments. Where those matter, as in SET, the whole text is the key.

A `Reader` splits text as the session's server would: into *pieces*, one for each statement, and
into *terms*, which are the names, keywords and variables.

A *hazard* is something in a statement that `routing/mysql_hazards/` may refuse. *Normalised* text
has the same length as the original, with the marks of executable comments blanked and ambiguous
multibyte characters replaced.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from primacy.routing.moving.mysql.assignments import Assignment, assignments_of
from primacy.routing.moving.mysql.code import REPLACEMENT, Reader, Term
from primacy.routing.moving.mysql.effects import (
    CALLED,
    Effects,
    Name,
    Trait,
    Value,
    effects_of,
    merged,
    name_at,
    term_at,
    values_read,
)
from primacy.routing.mysql_hazards import search, statements
from primacy.sqlwire.lexer import Token

REMEMBERED_BYTES_MAX = 16 * 1024
"""The longest code whose result is cached."""
CACHE_BYTES_MAX = 512 * 1024
"""For the keys. The results take about thirty times as much."""
HEAD_TERMS = 12
"""The kind of object that a statement defines is sought among this many terms."""
LOG_SWITCH = b"sql_log_bin"

_QUERIES = frozenset(b"select with values table".split())
_WRITES = frozenset(b"insert update delete replace load".split())
_SAVEPOINTS = frozenset(b"savepoint release rollback".split())
_ORDINARY = _QUERIES | _WRITES | _SAVEPOINTS | {b"do", b"begin", b"start", b"commit", b"show", b""}
_BLOCKS = frozenset(b"if case loop while repeat for declare".split())
_STORED = frozenset(b"function procedure trigger event view package".split())
_NEEDS_LITERALS = frozenset(b"set prepare execute kill".split())
_WITH_FROM = frozenset(b"extract trim substring substr mid dual".split())
"""The words that explain a FROM without a table: `DUAL`, and functions such as `TRIM(a FROM b)`."""
_LOG_ON = re.compile(rb"sql_log_bin\s*=\s*'?(1|on|true)'?\s*(,|for\b)", re.IGNORECASE)
_BEFORE_TARGET = _WRITES | frozenset(
    b"low_priority high_priority delayed quick ignore into from table data xml concurrent local"
    b" infile".split()
)
_AMBIGUOUS = re.compile(rb"[\\\[]")


@dataclass(frozen=True, slots=True, eq=False)
class Step:
    """One statement."""

    kind: bytes
    """Its first word."""
    effects: Effects
    # The values of earlier statements that it reads, such as ROW_COUNT().
    asks: frozenset[Value]
    uses_table: bool
    """Whether it certainly uses a table, which clears the warnings on MariaDB."""
    terms: Sequence[Term] = ()
    """Empty for an ordinary statement."""
    text: bytes = b""
    """Only for SET, PREPARE and KILL."""
    assignments: tuple[Assignment, ...] | None = None
    inner: Request | None = None
    """What PREPARE prepares, if that is a literal."""
    is_literal: bool = False
    """It was the text of EXECUTE IMMEDIATE."""
    number: re.Match[bytes] | None = None
    """The literal connection ID of KILL."""
    skips_log: bool = False
    """SET STATEMENT may turn `sql_log_bin` off for it."""
    hazards: tuple[search.Hazard, ...] = ()
    """One step has those of its whole request."""
    target: Name | None = None
    """The first table that a write names."""

    @property
    def exact_text(self) -> bytes | None:
        """The text, unless reading it has replaced characters of a multibyte encoding."""
        return None if REPLACEMENT in self.text and not _is_utf8(self.text) else self.text

    def word(self, index: int) -> bytes:
        return term_at(self.terms, index).keyword


@dataclass(frozen=True, slots=True, eq=False)
class Request:
    """The statements that a client sends at once, with the sum of their effects and `asks`."""

    steps: tuple[Step, ...]
    effects: Effects
    asks: frozenset[Value]
    is_ordinary: bool
    """Unless it reaches stored code, it leaves only values for the next statement to read."""
    is_block: bool = False
    """It is a compound statement, of whose steps any may or may not run."""
    after_definition: Request | None = None
    """What may have run if the server answers a routine's definition with several results."""
    lock_names: tuple[bytes | None, ...] = ()
    """The argument of each GET_LOCK, or None if that is not a literal."""
    may_bypass_log: bool = False
    """It assigns `sql_log_bin`, or has a step that may be refused."""


class _Cache:
    """Remembers requests, and forgets all of them when it is full."""

    def __init__(self) -> None:
        self.requests: dict[tuple[Reader, bytes], Request] = {}
        self._size = 0

    def keep(self, reader: Reader, key: bytes, request: Request) -> None:
        if len(key) <= REMEMBERED_BYTES_MAX:
            if self._size > CACHE_BYTES_MAX:
                self.requests.clear()
                self._size = 0
            self.requests[reader, key] = request
            # The constant is an allowance for the entry itself.
            self._size += len(key) + 100


_by_code, _by_text = _Cache(), _Cache()


def read(text: bytes, reader: Reader) -> Request:
    """Return the steps of a complete request, with its hazards."""
    normalised = reader.normalised(text)
    code = reader.code(normalised)
    has_hint = b"/*+" in text and search.HINT.search(text)
    request = None if has_hint else _by_code.requests.get((reader, code))
    if request := request or _by_text.requests.get((reader, text)):
        return request
    request = _read_bulk(code, reader) or _request(code, normalised, reader)
    is_searched = has_hint or (not request.is_ordinary and search.WORDS.search(code))
    if is_searched and (hazards := search.hazards_in(normalised, reader.syntax)):
        # The step of an EXECUTE would lose them when it is replaced with what it runs.
        steps = list(request.steps)
        at = next((i for i, step in enumerate(steps) if step.kind != b"execute"), 0)
        steps[at] = replace(steps[at], hazards=hazards)
        request = replace(request, steps=tuple(steps), may_bypass_log=True)
    # A result that depends on literals is valid only for the same text.
    if is_searched or request.lock_names or any(it.text or it.is_literal for it in request.steps):
        _by_text.keep(reader, text, request)
    else:
        _by_code.keep(reader, code, request)
    return request


def read_beginning(text: bytes, reader: Reader) -> Request:
    """Read the first part of a long request. Its last statement cannot be judged from that."""
    request = read(text, reader)
    # Otherwise it counts as a block, of which any step may or may not run.
    is_judged = request.is_ordinary or not request.steps[-1].terms
    return request if is_judged else replace(request, is_block=True)


def _read_bulk(code: bytes, reader: Reader) -> Request | None:
    """Read a long, ordinary statement from its distinct terms. Return None for any other.

    Such a statement, for example a large INSERT, repeats few terms.
    """
    if len(code) <= REMEMBERED_BYTES_MAX or b";" in code.rstrip(b"; \t\r\n"):
        return None
    terms = reader.terms(code, is_distinct=True)
    request = of_steps([_step_from_terms(terms)])
    depends_on_order = request.asks or any(term.prefix.startswith(b"@") for term in terms)
    return request if request.is_ordinary and not depends_on_order else None


def _request(code: bytes, normalised: bytes, reader: Reader) -> Request:
    """Divide a request into steps.

    - The definition of a view or of stored code is one step, since its body does not run.
    - A compound statement is one step, with the effects of all its parts.
    - Otherwise each statement is a step, and its literals are read only if they can matter.
    """
    parts = [terms for piece in reader.pieces(code) if (terms := reader.terms(piece))] or [[]]
    defined_kind, verb = _kind_defined(parts[0]), term_at(parts[0], 0).keyword
    if defined_kind and (defined_kind != b"view" or len(parts) == 1):  # Its body may follow.
        request = of_steps([Step(verb, Effects(), frozenset(), uses_table=False)])
        return replace(request, after_definition=_read_block(parts[1:]) if parts[1:] else None)
    if any(map(_opens_block, parts)):
        return _read_block(parts)
    if any(term_at(terms, 0).keyword in _NEEDS_LITERALS for terms in parts):
        pieces = ((piece, reader.terms(reader.code(piece))) for piece in reader.pieces(normalised))
        steps = [step for piece, terms in pieces if terms for step in _steps(piece, terms, reader)]
        request = of_steps(steps or [_step_from_terms([])])
    else:
        request = of_steps([_step_from_terms(terms) for terms in parts])
    if Trait.LOCKS in request.effects.traits:
        return replace(request, lock_names=_lock_names(normalised, reader))
    return request


def of_steps(steps: list[Step]) -> Request:
    effects = steps[0].effects if len(steps) == 1 else merged(step.effects for step in steps)
    asks = frozenset(value for step in steps for value in step.asks)
    is_ordinary = all(step.kind in _ORDINARY for step in steps) and not effects.leaves_state
    may_bypass_log = LOG_SWITCH in effects.settings or any(
        step.skips_log or step.hazards or step.kind == b"xa" for step in steps
    )
    return Request(tuple(steps), effects, asks, is_ordinary, may_bypass_log=may_bypass_log)


def _read_block(parts: list[list[Term]]) -> Request:
    """Read a compound statement as one step. `parts` has the terms of each statement in it."""
    effects = merged(effects_of(terms, may_call_by_name=True) for terms in parts)
    if any(term_at(terms, 0).keyword == b"use" for terms in parts):
        effects = structs.replace(effects, traits=effects.traits | {Trait.DYNAMIC})
    step = Step(b"block", effects, values_read(parts[0]), uses_table=False)
    return replace(of_steps([step]), is_block=True)


def _kind_defined(terms: list[Term]) -> bytes:
    """Return the member of `_STORED` that the statement creates or alters, or nothing."""
    is_temporary = term_at(terms, 1).keyword == b"temporary"
    if term_at(terms, 0).keyword not in (b"create", b"alter") or is_temporary:
        return b""
    kinds = (t.keyword for t in terms[:HEAD_TERMS] if t.keyword in _STORED or t.keyword == b"table")
    return kind if (kind := next(kinds, b"")) in _STORED else b""


def _opens_block(terms: list[Term]) -> bool:
    first, second = term_at(terms, 0), term_at(terms, 1)
    if first.keyword == b"begin":
        return len(terms) > 1 and second.keyword != b"work"
    return first.keyword in _BLOCKS or first.keyword == b"end"


def _step_from_terms(terms: list[Term]) -> Step:
    kind = term_at(terms, 0).keyword
    effects = Effects() if kind in _SAVEPOINTS else effects_of(terms)
    words = [term.keyword for term in terms]
    has_table = words.count(b"from") > sum(word in _WITH_FROM for word in words)
    uses_table = kind in _WRITES or (kind in _QUERIES and has_table)
    kept_terms, target = () if kind in _ORDINARY else terms, None
    if kind in _WRITES:
        target = name_at(
            terms, next((i for i, w in enumerate(words) if w not in _BEFORE_TARGET), 0)
        )
    return Step(kind, effects, values_read(terms), uses_table, kept_terms, target=target)


def _steps(text: bytes, terms: list[Term], reader: Reader) -> Sequence[Step]:
    """Read a statement whose literals may matter. `EXECUTE IMMEDIATE` yields what it runs."""
    step = _step_from_terms(terms)
    # In MariaDB's `SET STATEMENT a = 1 FOR statement`, the step is the statement after FOR.
    if step.kind == b"set" and step.word(1) == b"statement":
        inner_at = next((i + 1 for i, term in enumerate(terms) if term.keyword == b"for"), 0)
        step = _step_from_terms(terms[inner_at:]) if inner_at else step
        if any(term.name.lower() == LOG_SWITCH for term in terms[:inner_at]):
            step = replace(step, skips_log=not _LOG_ON.search(text))
        return [
            replace(step, text=text)
            if step.kind != b"set"
            else _read_block([terms[inner_at:]]).steps[0]
        ]
    if step.kind == b"set":
        return [replace(step, text=text, assignments=assignments_of(text, reader.syntax))]
    if step.kind == b"kill":
        return [replace(step, text=text, number=_kill_number(text, terms, reader))]
    if step.kind == b"prepare":
        # The form is PREPARE name FROM 'text'.
        source = _string_literal(text, reader, at=3)
        return [replace(step, text=text, inner=None if source is None else read(source, reader))]
    if step.word(0) == b"execute" and step.word(1) == b"immediate":
        source = _string_literal(text, reader, at=2)
        inner_request = None if source is None else read(source, reader)
        if inner_request is not None:
            effects = merged([effects_of(terms[2:]), inner_request.effects])
            return [replace(inner_request.steps[0], effects=effects, is_literal=True, number=None)]
    elif step.kind == b"execute":  # The session knows what it has prepared under that name.
        traits = step.effects.traits - {Trait.DYNAMIC}
        return [replace(step, effects=structs.replace(step.effects, traits=traits))]
    return [step]


def _tokens(text: bytes, reader: Reader) -> list[Token]:
    return statements.code_of(text.decode("latin-1"), reader.syntax)


def _string_literal(text: bytes, reader: Reader, *, at: int) -> bytes | None:
    """Return the value of the token `at` if it is a string, and the expression ends with it."""
    tokens = _tokens(text, reader)[at:]
    if not tokens or tokens[0].kind != "string" or (tokens[1:] and tokens[1].keyword != "USING"):
        return None
    return _unquoted(tokens[0], reader)


def _unquoted(literal: Token, reader: Reader) -> bytes:
    return statements.unquoted(literal, reader.syntax)[0].encode("latin-1")


def _kill_number(text: bytes, terms: list[Term], reader: Reader) -> re.Match[bytes] | None:
    """Find the literal connection ID of a KILL. MariaDB's `KILL QUERY ID` names none."""
    # A number is not a term, so these are the tokens after the keywords.
    last = _tokens(text, reader)[len(terms) :]
    if len(last) != 1 or any(term.keyword == b"id" for term in terms):
        return None
    return re.compile(rb"\d{1,10}").fullmatch(text, last[0].start, last[0].end)


def with_soft_kills(text: bytes, reader: Reader) -> bytes:
    """Turn each KILL statement into MariaDB's KILL SOFT.

    A hard kill, which is the default, ends a commit's wait for replicas. The server then reports
    that commit as successful, together with all others of its group.

    A backslash or a bracket can change where a string ends, under an SQL mode that the same request
    sets or that the lexer lacks. What follows one is left alone, because it could be data.
    """
    tokens = _tokens(reader.normalised(text), reader)
    certain_until = ambiguous.start() if (ambiguous := _AMBIGUOUS.search(text)) else len(text)
    for index in reversed(range(len(tokens) - 1)):
        word, following = tokens[index : index + 2]
        is_name = following.text == "." or (index and tokens[index - 1].text in (".", "@"))
        if word.keyword != "KILL" or is_name or word.start > certain_until:
            continue
        if following.keyword == "HARD":
            text = b"%bSOFT%b" % (text[: following.start], text[following.end :])
        elif following.keyword != "SOFT":
            text = b"%b SOFT%b" % (text[: word.end], text[word.end :])
    return text


def _lock_names(text: bytes, reader: Reader) -> tuple[bytes | None, ...]:
    """Return the argument of each GET_LOCK, with None for a name that is not known."""
    if len(text) > REMEMBERED_BYTES_MAX:
        return (None,)
    tokens = _tokens(text, reader)
    names = []
    for index, token in enumerate(tokens[:-3]):
        if (
            token.text.strip("`").lower() == "get_lock"
            and tokens[index + 1].text == CALLED.decode()
        ):
            argument, after = tokens[index + 2 : index + 4]
            is_literal = argument.kind == "string" and after.text == ","
            names.append(_unquoted(argument, reader) if is_literal else None)
    return tuple(names) or (None,)


def continued(kind: bytes, part: bytes, reader: Reader) -> Request:
    """Read a further part of a statement that begins with the word `kind`."""
    code = reader.code(reader.normalised(kind + b" " + part))
    if request := _read_bulk(code, reader):
        return request
    parts = [terms for piece in reader.pieces(code) if (terms := reader.terms(piece))]
    request = of_steps([_step_from_terms(terms) for terms in parts or [[]]])
    return request if request.is_ordinary else _read_block(parts)


def _is_utf8(text: bytes) -> bool:
    return text.decode(errors="ignore").encode() == text
