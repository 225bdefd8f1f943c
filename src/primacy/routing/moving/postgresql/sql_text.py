"""Reads what a client's statement may do to its session. No I/O.

The result is a `Usage`. Its *traits* are direct effects, such as changing a setting, and its
*nodes* are the uses of objects that may run stored code. The patterns match a `Skeleton`, which is
the text in lower case with a number in the place of each string. This runs for every request, so
there are three caches, which are tried in this order:

1. By the text with every digit made zero, for statements that differ only in their numbers.
2. By the exact text, for those in which a digit or a string matters.
3. By the *shape*, which is the text without its numbers, strings and comments.
"""

import re
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from primacy.routing.moving.postgresql import known, traits
from primacy.routing.moving.postgresql.skeleton import NAME, Skeleton, syntax
from primacy.routing.moving.postgresql.sql_code import (
    ALL_STATEMENTS,
    Assignment,
    BoundAssignment,
    Reader,
    read_body,
)
from primacy.routing.moving.postgresql.traits import NAME_BYTES_MAX, Findings, Kind, Trait
from primacy.sqlwire import lexer

REMEMBERED_MAX = 2000
REMEMBERED_BYTES_MAX = 4096
OVERLAP_BYTES = 8192
"""A long statement is read in pieces, each of which repeats about this much of the one before."""

_ZEROS = bytes.maketrans(b"123456789", b"000000000")
_DIGIT_IN_NAME = re.compile(rb"[A-Za-z_\x80-\xff][0-9]|\"[^\"]*[0-9]|\$[0-9]+\s*(?:::\s*\w+\s*)?,")
"""A digit that matters: in a name such as `t1`, or in a parameter that is followed by a comma."""
_NAMING = r"(?:(?<=_config\()|(?<=_setting\()|(?<=nextval\())'[\w.]++'"
"""A string that names a setting or a sequence, as in `set_config('a.b'`. The shape keeps it."""
_STAND_INS = {
    **{bytes([first]): b" 0 " for first in b"0123456789"},
    **{bytes([first]): b" '' " for first in b"'$eE"},
    **{bytes([first]): b" " for first in b"-/"},
}
"""What replaces a number, a string or a comment in the shape, by its first byte."""
_MORE_CONSTANTS = re.compile(rb"(?<=\)),\s*\((?:[-\s0',.]++|NULL|null|true|false|DEFAULT)*\)")
"""The further rows of a long VALUES list, which add nothing."""
_EXECUTE = re.compile(
    rb"\s*(?:(?:explain|create)\b.*?\b(?:explain|as|analy[sz]e|verbose)\b\s*|explain\s*"
    rb"(?:\([^)]*\)\s*)?)??execute\b\s*(%b)" % NAME,
    re.DOTALL,
)
"""`EXECUTE name`, also after EXPLAIN or CREATE TABLE ... AS."""
_PREPARE = re.compile(rb"\s*prepare\b\s*(%b)\s*(?:\(.*?\)\s*)?as\b(.*)" % NAME, re.DOTALL)
_DEALLOCATE = re.compile(
    rb"\s*(?:deallocate\b\s*(?:prepare\b\s*(?=\S))?|discard\s+(?=all\b))(%b)" % NAME
)
_FUNCTION = re.compile(
    rb"\s*create\s+(?:or\s+replace\s+)?(?:function|procedure)\b\s*(?:%b\s*\.\s*)?(%b)"
    % (NAME, NAME)
)
_BODY = re.compile(rb"\bas\s*'(\d+)'")
_LANGUAGE = re.compile(rb"\blanguage\s+(\w+)")
_QUERY = re.compile(rb"[\s(]*(?:select|insert|update|delete|merge|with|values|table)\b")
_NEW_TABLE = re.compile(rb"(?<!insert)(?<!merge)\s+into\b")
"""The INTO of SELECT ... INTO."""
_INSERT = re.compile(rb"\s*insert\b(?!.*\breturning\b)", re.DOTALL)
_COMMIT = re.compile(rb"\s*(?:commit|end)\b")
_MOMENT = re.compile(
    rb"(?:\b(?:date|time\w*|zone)\s*('\d+')|('\d+')\s*(?:::\s*|as\s+)(?:date|time))"
)
"""A string with a date or time type, as in `date '0'` or `'0'::timestamp`."""
_MOMENT_WORD = re.compile(rb"\b(?:now|today|tomorrow|yesterday)\b", re.IGNORECASE)
_ASKS_FOR_SEQUENCE = {traits.node(traits.CALL, b"lastval"), traits.node(traits.CALL, b"currval")}


class Verb(Enum):
    PREPARE = auto()
    EXECUTE = auto()
    DEALLOCATE = auto()
    DEALLOCATE_ALL = auto()


class Command(NamedTuple):
    """An SQL command about a prepared statement."""

    verb: Verb
    name: bytes
    text: bytes = b""
    usage: Usage | None = None
    """This and `text` describe what PREPARE prepares."""


class Role(Enum):
    """What a statement means for a client that asks for the key of the row it has inserted."""

    OTHER = auto()
    INSERTS = auto()
    COMMITS = auto()
    TIDIES = auto()
    """A driver may send it between the insert and the question."""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Usage:
    """What one query string may do when it runs."""

    nodes: frozenset[bytes] = frozenset()
    traits: frozenset[Trait] = frozenset()
    steps: tuple[Assignment | Command, ...] = ()
    """What it does to settings and prepared statements, in order."""
    # Its calls of `set_config` whose name or value is a parameter, and so is known only at Bind.
    bound: tuple[BoundAssignment, ...] = ()
    functions: tuple[tuple[bytes, Findings], ...] = field(default=(), repr=False)
    """The functions that it defines, as nodes."""
    executes: bytes = b""
    """The prepared statement whose result is its own, if it is just an EXECUTE command."""
    role: Role = Role.OTHER
    # It calls `currval` or `lastval`.
    asks_for_sequence: bool = False
    # It may read the list of the session's prepared statements.
    lists_statements: bool = False
    is_query: bool = False
    """It is one statement that the server can plan, and can therefore describe at any time."""
    has_strings: bool = False
    is_special: bool = False
    """More has to be done when it runs than to remember its nodes and traits."""


def _pattern(rules: lexer.Syntax) -> re.Pattern[bytes]:
    """Splits at numbers, comments and strings. The groups are the first byte, and what is kept."""
    number = rf"[0-9](?<!{lexer.WORD_CHARACTER}.)[0-9]*+"
    kept = rf"{rules.quoted_name}|{_NAMING}|(?!{rules.block_comment})/\*.*"
    pattern = rf"({kept})|{number}|{rules.comment}|{rules.string}"
    return re.compile(rf"""(?=([-/'"$0-9]|[eE](?=')))(?:{pattern})""".encode(), re.DOTALL)


class Statements:
    """Reads statements under one value of `standard_conforming_strings`, and remembers them."""

    def __init__(self, *, has_escapes: bool) -> None:
        self._has_escapes = has_escapes
        self._split = _pattern(syntax(has_escapes=has_escapes)).split
        self._by_digits: dict[bytes, Usage] = {}
        self._by_text: dict[bytes, Usage] = {}
        self._by_shape: dict[bytes, Usage | None] = {}
        """None if the result depends on the strings."""

    def read(self, text: bytes) -> Usage:
        """`text` is in UTF-8, without the zero byte that ends it in a message."""
        if len(text) > REMEMBERED_BYTES_MAX:
            return self._read_shape(text)[0]
        zeroed = text.translate(_ZEROS)
        if usage := self._by_digits.get(zeroed) or self._by_text.get(text):
            return usage
        usage, shape = self._read_shape(text)
        is_general = shape is not None and not _DIGIT_IN_NAME.search(shape)
        cache = self._by_digits if is_general else self._by_text
        if len(cache) >= REMEMBERED_MAX:
            cache.clear()
        cache[zeroed if is_general else text] = usage
        return usage

    def _read_shape(self, text: bytes) -> tuple[Usage, bytes | None]:
        """Return the usage and the shape, or None for the shape if the exact text was needed."""
        parts = self._split(text)
        # The parts come in fours: plain text, the first byte of a match, the match if it is kept,
        # and the lexer's group for a dollar quote's tag. Reduce each match to one part.
        kept = zip(parts[1::4], parts[2::4], strict=True)
        parts[1::4] = [each or _STAND_INS[first] for first, each in kept]
        # The first deletion leaves groups of three, whose last part is the tag.
        del parts[2::4], parts[2::3]
        shape = b"".join(parts)
        if len(shape) > REMEMBERED_BYTES_MAX:
            shape = _MORE_CONSTANTS.sub(b"", shape)
        if shape in self._by_shape:
            usage = self._by_shape[shape]
        else:
            usage = self._read_text(shape, is_whole=False)
            if len(self._by_shape) >= REMEMBERED_MAX:
                self._by_shape.clear()
            if len(shape) <= REMEMBERED_BYTES_MAX:
                self._by_shape[shape] = usage
        if usage is not None:
            return usage, shape
        return self._read_text(text, is_whole=True) or Usage(), None

    def _read_text(self, text: bytes, *, is_whole: bool) -> Usage | None:
        """Read a text or, unless `is_whole`, a shape. Return None if the shape is not enough."""
        skeleton = Skeleton(text, has_escapes=self._has_escapes)
        commands = [each for each in skeleton.code.split(b";") if each.strip()]
        # BEGIN ATOMIC and CREATE RULE can have semicolons within one command.
        if b"atomic" in skeleton.code or b"rule" in skeleton.code:
            split = lexer.statements(skeleton.code.decode("latin-1"), "postgresql")
            commands = [each.encode("latin-1") for _, each in split]
        usage = _read_commands(skeleton, commands)
        prepares = any(isinstance(each, Command) and each.usage for each in usage.steps)
        # In a shape every number is 0, so a setting's value with a 0 may not be the real one.
        has_values = any(
            isinstance(each, Assignment) and each.value and b"0" in each.value
            for each in usage.steps
        )
        if not is_whole and (skeleton.has_read_empty_string or prepares or has_values):
            return None
        return self._with_texts(usage, text) if prepares else usage

    def _with_texts(self, usage: Usage, text: bytes) -> Usage:
        """Give each PREPARE its own text, since the other commands must not run again."""
        texts = iter(self.prepare_commands(text))
        steps = [
            step._replace(text=next(texts, (b"", b""))[1])
            if isinstance(step, Command) and step.usage
            else step
            for step in usage.steps
        ]
        return replace(usage, steps=tuple(steps))

    def prepare_commands(self, text: bytes) -> list[tuple[bytes, bytes]]:
        """Return the name and the text of each PREPARE command in a query string."""
        rules, commands = syntax(has_escapes=self._has_escapes), []
        for _, statement in lexer.statements(text.decode("latin-1"), rules):
            if lexer.first_word(statement, rules) == "PREPARE":
                skeleton = Skeleton(statement.encode("latin-1"), has_escapes=self._has_escapes)
                if match := _PREPARE.match(skeleton.code):
                    name = skeleton.name(match[1])[:NAME_BYTES_MAX]
                    commands.append((name, statement.encode("latin-1")))
        return commands

    def names_a_moment(self, text: bytes) -> bool:
        """Whether it has a constant such as `'now'::timestamp`, which is fixed when it is read."""
        if not _MOMENT_WORD.search(text):
            return False
        skeleton = Skeleton(text, has_escapes=self._has_escapes)
        constants = (before or after for before, after in _MOMENT.findall(skeleton.code))
        return any(_MOMENT_WORD.search(skeleton.literal(each) or b"") for each in constants)

    def read_piece(self, text: bytes) -> tuple[Usage, bytes]:
        """Read the beginning of a long statement. Also return what has to precede the rest.

        That is the last `OVERLAP_BYTES` or so, widened or narrowed so as not to begin inside a
        string or comment. A very long one that is still open is left out of this piece, and carried
        on without its middle. Code that is cut in this way counts as unknown.
        """
        cut, carried = len(text), b""
        rules = syntax(has_escapes=self._has_escapes)
        start = max(cut - OVERLAP_BYTES, 0)
        for token in lexer.enclosed_tokens(text.decode("latin-1"), rules):
            if token.start <= start < token.end:
                start = token.start if token.end >= cut - 2 else token.end
                if token.end >= cut - 2 and cut - start > 2 * OVERLAP_BYTES:
                    cut, carried = start, _shortened(text[start:])

        if not carried:
            # Begin at the end of a word. The prefix keeps a SET in the middle of a command, as in
            # UPDATE, from being read as a command of its own.
            end = _WORD_END.search(text, start)
            start = end.start() if end and text[start : start + 1].isalnum() else start
            carried = b"select " + text[start:]
        usage = self.read(text[:cut])
        is_cut_code = text[:cut].rstrip()[-3:].lower().strip(b" ;\n") == b"do"
        if is_cut_code or (cut < len(text) and carried.startswith(b"/*")):
            findings = Findings(set(usage.nodes), set(usage.traits))
            findings.add_unknown_code()
            usage = replace(
                usage, nodes=frozenset(findings.nodes), traits=frozenset(findings.traits)
            )
        return usage, carried


_WORD_END = re.compile(rb"[^\w$\x80-\xff]")
_OPENING = re.compile(rb"""[eE]?'|"|--|/\*|\$[^$]*\$""")
_PLAIN_PAIR = re.compile(rb"""[^\\'"]{2}""")


def _shortened(token: bytes) -> bytes:
    """Drop the middle of a string or comment that may go on."""
    opening = _OPENING.match(token)
    plain = _PLAIN_PAIR.search(token, len(token) - OVERLAP_BYTES)
    return (opening[0] if opening else b"") + token[plain.end() - 1 if plain else -OVERLAP_BYTES :]


def _read_commands(skeleton: Skeleton, commands: list[bytes]) -> Usage:
    """Combine what the commands of one query string may do into a `Usage`."""
    findings = Findings()
    reader = Reader(skeleton, findings, is_stored=False)
    steps: list[Assignment | Command] = []
    functions = []
    for code in commands:
        command = _command(skeleton, code)
        if command is None or command.verb is Verb.EXECUTE:
            reader.read_command(code)
        steps += [*reader.assignments, *filter(None, [command])]
        reader.assignments.clear()
        if (function := _FUNCTION.match(code)) and (body := _BODY.search(code)):
            language = _LANGUAGE.search(code)
            body_findings = Findings()
            read_body(skeleton.string(body[1]), language[1] if language else b"sql", body_findings)
            functions.append((traits.node(traits.CALL, skeleton.name(function[1])), body_findings))
        if _QUERY.match(code) and b"into" in code and _NEW_TABLE.search(b" ".join(code.split())):
            findings.traits |= {traits.CHANGES, traits.WRITES}
    is_one_execute = len(commands) == 1 and commands[0].lstrip().startswith(b"execute")
    only_step = steps[0] if is_one_execute and steps else None
    role = _role(commands[-1] if commands else b"")
    asks = not _ASKS_FOR_SEQUENCE.isdisjoint(findings.nodes)
    # A function such as `pg_backup_stop` removes the state that an earlier call has left.
    undoes = any(traits.CALL + name in findings.nodes for name in known.UNDOING_FUNCTIONS)
    is_special = bool(steps or reader.bound or functions) or role is not Role.OTHER
    return Usage(
        nodes=frozenset(findings.nodes),
        traits=frozenset(findings.traits),
        steps=tuple(steps),
        bound=tuple(reader.bound),
        functions=tuple(functions),
        executes=only_step.name
        if isinstance(only_step, Command) and only_step.verb is Verb.EXECUTE
        else b"",
        role=role,
        asks_for_sequence=asks,
        lists_statements=ALL_STATEMENTS in findings.nodes,
        is_query=len(commands) == 1 and _QUERY.match(commands[0]) is not None,
        has_strings=b"'" in skeleton.code,
        is_special=is_special or asks or undoes,
    )


def _command(skeleton: Skeleton, code: bytes) -> Command | None:
    """Recognise PREPARE, EXECUTE, DEALLOCATE and DISCARD ALL. Return None for anything else."""
    if (match := _PREPARE.match(code)) and not match[2].lstrip().startswith(b"prepare"):
        usage = _read_commands(skeleton, [match[2]])
        if usage.bound:  # The arguments of EXECUTE are not read.
            computed = {traits.CHANGES, Trait(Kind.COMPUTES_SETTING)}
            is_named = all(each.is_local or isinstance(each.name, bytes) for each in usage.bound)
            findings = Findings(traits=set(usage.traits) | (set() if is_named else computed))
            for name, _, is_local in usage.bound:
                if isinstance(name, bytes):
                    findings.add_setting(name, traits.ANY, is_local=is_local)
            usage = replace(usage, bound=(), traits=frozenset(findings.traits))
        return Command(Verb.PREPARE, skeleton.name(match[1])[:NAME_BYTES_MAX], usage=usage)
    if match := _DEALLOCATE.match(code):
        verb = Verb.DEALLOCATE_ALL if match[1] == b"all" else Verb.DEALLOCATE
        return Command(verb, skeleton.name(match[1])[:NAME_BYTES_MAX])
    if b"execute" in code and (match := _EXECUTE.match(code)):
        return Command(Verb.EXECUTE, skeleton.name(match[1])[:NAME_BYTES_MAX])
    return None


def _role(code: bytes) -> Role:
    if _INSERT.match(code):
        return Role.INSERTS
    if _COMMIT.match(code):
        return Role.COMMITS
    return Role.TIDIES if code.lstrip().startswith(b"deallocate") else Role.OTHER


STANDARD = Statements(has_escapes=False)
WITH_ESCAPES = Statements(has_escapes=True)

_CODECS = {
    **{b"LATIN%d" % n: f"latin{n}" for n in range(1, 11)},
    **{b"WIN%d" % n: f"cp{n}" for n in (866, 874, *range(1250, 1259))},
    **{b"ISO_8859_%d" % n: f"iso8859_{n}" for n in range(5, 9)},
    **{name.encode(): name for name in ("BIG5", "GBK", "GB18030", "JOHAB", "UHC", "EUC_JP")},
    **{name.encode(): name for name in ("EUC_KR", "EUC_CN", "EUC_JIS_2004", "SHIFT_JIS_2004")},
    b"SJIS": "cp932",
    b"KOI8R": "koi8_r",
    b"KOI8U": "koi8_u",
}


def codec_of(encoding: bytes) -> str | None:
    """Name the codec from which a client's text has to be converted to UTF-8, if any."""
    return _CODECS.get(encoding)
