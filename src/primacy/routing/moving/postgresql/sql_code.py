"""Finds in SQL and in the bodies of functions what the server cannot be asked about. No I/O.

That is which objects the code names, and which custom settings, since PostgreSQL does not list
those. Comments never count, and a string counts only where it is run or names a setting.

The patterns match a `Skeleton`: the code in lower case, with a number in the place of each string.
`ANY` stands for text that is computed when the code runs. The `Findings` have two parts:

- *Nodes* are the objects that the code uses, each with the way of using it, such as a call or an
  insert. `code_graph.py` follows them to the functions and triggers that may run.
- *Traits* are what the code itself may do to the session.

A node is a byte string: a prefix for the way, such as `traits.READ`, and then the name. The trait
`CHANGES` means a change to session state that the server can list. *Unknown code* is code whose
text cannot be seen. A command's *head* is its first word.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from primacy.routing.moving.postgresql import known, traits
from primacy.routing.moving.postgresql.known import Effect
from primacy.routing.moving.postgresql.skeleton import NAME, WORD, Skeleton, arguments
from primacy.routing.moving.postgresql.traits import ANY, Findings, Kind, Trait, node

NESTING_MAX = 5
"""Code in a string in a string, and so on, is unknown code beyond this depth."""
ALL_STATEMENTS = node(traits.READ, b"pg_prepared_statements")
"""Code with this node may need any of the session's prepared statements."""

_QUALIFIED = rb"(?:%b\s*\.\s*){0,2}(%b)" % (NAME, NAME)
"""A name with up to two qualifiers. The group is its last part."""
_EDGE = rb"(?<![\w$\x80-\xff])"
_NAMES = re.compile(rb"%b(%b)(\s*\()?" % (_EDGE, NAME))
_FIELDS = re.compile(rb"\)\s*\.\s*(%b)" % NAME)
"""`(row).name`, which can call a function."""
_OPERATORS = re.compile(rb"[-+*/<>=~!@#%^&|`?]+")
_TARGETS = re.compile(
    rb"\b(?:(insert|merge)\s+into|(delete)\s+from|update(?!\s+(?:set|of|nowait|skip)\b))\b"
    rb"\s*(?:only\b\s*\(?\s*)?%b" % _QUALIFIED
)
"""The table of a write. The groups are the verb, which is empty for UPDATE, and the name."""
_WAYS_OF_WRITING = {
    b"insert": (traits.WRITE, traits.INSERT),
    b"": (traits.WRITE, traits.UPDATE),
    b"delete": (traits.DELETE,),
    b"merge": (traits.WRITE, traits.INSERT, traits.UPDATE, traits.DELETE),
}
_UPSERT = re.compile(rb"\bdo\s+update\b")
_COMPUTED_SOURCE = re.compile(rb"\b(?:from|join|table)\s+[\w.\"]*%b" % ANY)
_HEAD = re.compile(rb"[\s(]*(%b)" % WORD)
_BLOCK_HEAD = re.compile(
    rb"(?:\A|\b(?:begin|then|else|loop)\b)\s*+(?!comment\s+(?!on\b)|security\s+(?!label\b))"
    rb"(?=(%b)\s*+(?![:=.,)[]|(?:else|end|when)\b))" % WORD
)
"""A word that begins a command, and is not a variable or a column."""
_SET = re.compile(
    rb"\s*(?:set|(reset))\b\s*(?:(?:session|(local))\s+(?!\.|authorization\b|to\b|=))?"
    rb"(time\s+zone\b|session\s+authorization\b|xml\s+option\b|%b(?:\s*\.\s*%b)*)"
    rb"\s*(?:to\b|=)?(.*)" % (NAME, NAME),
    re.DOTALL,
)
"""A SET or RESET command. The groups are `reset`, `local`, the setting and the value."""
_SETTING_PHRASES = {
    b"time zone": b"timezone",
    b"session authorization": b"session_authorization",
    b"xml option": b"xmloption",
    b"names": b"client_encoding",
    b"schema": b"search_path",
}
_OF_TRANSACTION = (b"transaction", b"constraints")
_VALUE = re.compile(rb"\s*(?:'(\d+)'|(%b)|([-+]?[\d.]+))\s*" % NAME)
_PARAMETER = re.compile(rb"\$(\d{1,5})(?:\s*::\s*[\w.]+)*")
_DYNAMIC = re.compile(
    rb"(?:\A|\b(?:begin|then|else|loop|query|in|for)\b)\s*+execute\b"
    rb"(.*?)(?=\b(?:into|using|loop)\b|\Z)",
    re.DOTALL,
)
"""PL/pgSQL's EXECUTE. The group is the expression that gives the command."""
_FORMATTED = re.compile(rb"[\s(]*(?:pg_catalog\.)?(format|concat)\s*\(")
_FORMAT_FIELD = re.compile(rb"%(?:\d+\$)?-?\d*([sIL%])")
"""A placeholder of `format()`, such as `%I` or `%1$s`."""
_STRINGS = re.compile(rb"'(\d+)'")
_LANGUAGE = re.compile(rb"\blanguage\b\s*(?:(%b)|'(\d+)')" % NAME)
_RUNS_NOTHING = re.compile(
    rb"\s*(?:drop|grant|revoke|comment|security|create\s+(?:or\s+replace\s+)?(?:constraint\s+"
    rb"|temp\w*\s+|recursive\s+)?(?:function|procedure|view|trigger|policy|rule|aggregate|operator"
    rb"|cast|event|role|user|domain|type)|alter\s+(?:function|procedure|routine|view|trigger|policy"
    rb"|role|user|database|system|default|event))\b"
)
"""The definitions that name code without running it."""
_NEW_TABLE = re.compile(rb"\s*create\s+(?:\w+\s+){0,2}table\b")
_FILLS_TABLE = re.compile(rb"\bas\b[\s(]*(?:select|with|values|table|execute)\b")
_DEFINING = frozenset(b"create alter drop grant revoke comment security import refresh".split())
# The commands that are taken to write every object that they name.
_WRITING_ANY_NAME = _DEFINING | frozenset(b"truncate reindex cluster".split())
# The commands that change session state which the server can list.
_LISTED_STATE = frozenset(b"listen unlisten prepare deallocate discard close".split())
_COPY_IN = re.compile(rb"\s*copy\b\s*%b\s*(?:\([^)]*\)\s*)?from\b" % _QUALIFIED)
_LOAD = re.compile(rb"\s*load\s*'")
_SEQUENCE_FUNCTIONS = (b"nextval", b"setval")

_FOREIGN_SQL = re.compile(
    rb"\b(?:execute|prepare|cursor|spi_(?:exec|query|prepare)(?!\w*_prepared)\w*)\b\s*\(?\s*"
    rb"""(?:[a-z]?(\"\"\"|'''|["'`])((?:(?!\1)[^\\]|\\.){0,9999})\1(\s*[+.%])?)?""",
    re.DOTALL,
)
"""A call such as `plpy.execute("..." + x)` in another language. The groups are the quote, the text,
and an operator that continues the text."""
_FOREIGN_FIELD = re.compile(rb"\$?\{[^{}]*\}|%s|\$[a-z_]\w*")
"""A value that is put into such a text, as with `{x}`, `%s` or `$x`."""
_FOREIGN_MEMORY = re.compile(rb"\b[GS]D\s*[\[.]|[$%]_SHARED\b")
"""PL/Python's `GD` and `SD`, and PL/Perl's `%_SHARED`, which last as long as the session."""
_FOREIGN_COMMENT = re.compile(rb"^\s*(?:#|//).*", re.MULTILINE)


class Assignment(NamedTuple):
    """A SET or RESET command, or a call of `set_config`."""

    name: bytes
    value: bytes | None
    """None for the default, and `ANY` if it is computed."""
    is_local: bool


class BoundAssignment(NamedTuple):
    """A call of `set_config` with parameters, which are counted from 0.

    An `int` is the number of the parameter that supplies the name or the value.
    """

    name: bytes | int
    value: bytes | int | None
    is_local: bool


class Reader:
    """Adds the findings of one text. `is_stored` means that `$1` is not a client's parameter.

    Stored code is the body of a function or of a DO block. `depth` counts the strings in which the
    text is nested.
    """

    def __init__(
        self, text: Skeleton, findings: Findings, *, is_stored: bool, depth: int = 0
    ) -> None:
        self._text = text
        self._findings = findings
        self._is_stored = is_stored
        self._depth = depth
        self.assignments: list[Assignment] = []
        self.bound: list[BoundAssignment] = []

    def read_command(self, code: bytes) -> None:
        """Read one SQL command of the skeleton."""
        head = match[1] if (match := _HEAD.match(code)) else b""
        if ANY in head:
            self._findings.add_unknown_code()
        elif head in (b"set", b"reset"):
            self._read_set(code)
        elif head == b"do":
            self._read_do(code)
        elif self._read_head(head, code):
            way = traits.TRUNCATE if head == b"truncate" else traits.WRITE
            self._read_names(code, way if head in _WRITING_ANY_NAME else None)

    def read_block(self) -> None:
        """Read PL/pgSQL, in which a command can also follow BEGIN, THEN, ELSE or LOOP."""
        for code in dict.fromkeys(self._text.code.split(b";")):
            command = self._command_in(code)
            self._read_names(code[: len(code) - len(command)], None)
            self.read_command(command)
            if b"execute" in code and (dynamic := _DYNAMIC.search(code)):
                self._read_dynamic(dynamic[1])

    def _command_in(self, code: bytes) -> bytes:
        """Return `code` from its first command that needs more than `_read_names`, or nothing."""
        for head in _BLOCK_HEAD.finditer(code):
            is_special = head[1] in _WRITING_ANY_NAME or head[1] in _LISTED_STATE
            if is_special or head[1] in (b"set", b"reset", b"do", b"load", b"copy"):
                return code[head.end() :]
        return b""

    def _read_head(self, head: bytes, code: bytes) -> bool:
        """Note what this kind of command does. Returns whether it may run the code it names."""
        findings = self._findings
        if head in _DEFINING:
            findings.nodes.add(traits.DEFINITION)
            findings.traits |= {traits.CHANGES, traits.WRITES}
            is_empty_table = _NEW_TABLE.match(code) and not _FILLS_TABLE.search(code)
            return not is_empty_table and not _RUNS_NOTHING.match(code)
        if self._is_stored and head in (b"execute", b"deallocate"):
            findings.nodes.add(ALL_STATEMENTS)
        if head == b"copy" and (target := _COPY_IN.match(code)):
            self._add_write(target[1], _WAYS_OF_WRITING[b"insert"])
        elif self._is_stored and (head in _LISTED_STATE or head == b"declare"):
            findings.traits.add(traits.CHANGES)
        elif self._is_stored and _LOAD.match(code):
            findings.traits.add(Trait(Kind.OTHER_STATE, b"LOAD"))
        return True

    def _read_names(self, code: bytes, way_of_writing_all: bytes | None) -> None:
        """Take every name for a relation that is read, and for a call if a parenthesis follows.

        The targets of writes count as written. With `way_of_writing_all`, every name does.
        """
        findings, name_of = self._findings, self._text.name
        is_upsert = _UPSERT.search(code) is not None
        for verb, other_verb, target in set(_TARGETS.findall(code)):
            self._add_write(target, _WAYS_OF_WRITING[verb or other_verb])
            if verb and is_upsert:
                self._add_write(target, (traits.UPDATE,))
        if _COMPUTED_SOURCE.search(code):
            findings.nodes.add(traits.READ + ANY)
        rest = _TARGETS.sub(b" ", code)
        calls = set(_FIELDS.findall(rest))
        for word, parenthesis in set(_NAMES.findall(rest)):
            if way_of_writing_all:
                self._add_write(word, (way_of_writing_all,))
            elif ANY not in word:
                findings.nodes.add(node(traits.READ, name_of(word)))
            if parenthesis:
                calls.add(word)
        # PostgreSQL truncates names to 63 bytes.
        findings.nodes.update(traits.OPERATOR + each[:63] for each in set(_OPERATORS.findall(code)))
        for name in sorted(map(name_of, calls)):
            findings.add_call(ANY if ANY in name else name.lower())
            effect = known.FUNCTIONS.get(name)
            has_arguments = name == b"current_setting" or name in known.TABLE_READERS
            if has_arguments or effect not in (None, Effect.NONE, Effect.ASK):
                self._read_calls(name, code)

    def _add_write(self, word: bytes, ways: Iterable[bytes]) -> None:
        name = self._text.name(word)
        name = ANY if ANY in name else name
        self._findings.nodes |= {node(way, name) for way in (traits.READ, *ways)}
        self._findings.traits.add(traits.WRITES)
        if name == b"pg_settings":  # Its rule calls set_config.
            self._findings.traits |= {traits.CHANGES, Trait(Kind.WEAK_COMMIT)}

    def _read_calls(self, name: bytes, code: bytes) -> None:
        """Read the arguments of a built-in function that takes a setting, a relation or SQL."""
        findings = self._findings
        budget_bytes = 2 * len(code)  # Nested calls would otherwise take quadratic time.
        for call in re.finditer(rb"%b%b\s*\(" % (_EDGE, name), code):
            operands = list(arguments(code, call.end()))
            budget_bytes -= len(code) if operands[-1] == ANY else sum(map(len, operands))
            if budget_bytes < 0:
                return findings.add_unknown_code()
            if name == b"set_config":
                self._read_set_config(operands)
            elif known.FUNCTIONS.get(name) is Effect.RUNS_CODE:
                # Only with two arguments does `ts_rewrite` run a query, which is the second.
                if name != b"ts_rewrite" or len(operands) == 2:
                    self._read_dynamic(operands[-1 if name == b"ts_rewrite" else 0])
            elif name in known.TABLE_READERS:
                table = self._relation(operands[0]) if name.startswith(b"table") else None
                findings.nodes.add(table or traits.READ + ANY)
            elif name in _SEQUENCE_FUNCTIONS and (sequence := self._relation(operands[0])):
                findings.nodes.add(sequence)
            elif name == b"current_setting" and b"." in (
                read := self._text.literal(operands[0]) or b""
            ):
                findings.traits.add(Trait(Kind.MENTIONS, read.lower()))
        return None

    def _relation(self, argument: bytes) -> bytes | None:
        """Return the node of a relation whose name is given as a string."""
        name = self._text.literal(argument)
        return name and node(traits.READ, name.rpartition(b".")[2].strip(b'"'))

    def _read_set_config(self, operands: list[bytes]) -> None:
        """Record the assignment, or leave it in `bound` if it needs the parameters of a Bind."""
        name_code, value_code, is_local_code = (*operands, ANY, ANY)[:3]
        is_local = is_local_code == b"true" or self._text.literal(is_local_code) in (b"t", b"true")
        name = self._text.literal(name_code)
        name = name and name.lower()
        value = ANY
        if name and b"." not in name:  # The value of a custom setting does not matter here.
            value = self._text.literal(value_code) or ANY
        parameters = [
            None if self._is_stored else _PARAMETER.fullmatch(each)
            for each in (name_code, value_code)
        ]
        if parameters[0] or (parameters[1] and name and b"." not in name):
            bound_name = int(parameters[0][1]) - 1 if parameters[0] else name or ANY
            bound_value = (
                int(parameters[1][1]) - 1 if parameters[1] else self._text.literal(value_code)
            )
            self.bound.append(
                BoundAssignment(bound_name, ANY if bound_value is None else bound_value, is_local)
            )
        else:
            self._assign(name, None if value_code == b"null" else value, is_local=is_local)

    def _assign(self, name: bytes | None, value: bytes | None, *, is_local: bool) -> None:
        """Record a setting. A `name` of None is not known, and a `value` of None is the default."""
        self._findings.add_setting(name, value, is_local=is_local)
        if name:
            self.assignments.append(Assignment(name, value, is_local))

    def _read_set(self, code: bytes) -> None:
        match = _SET.match(code)
        if match is None or b"uescape" in code:
            return self._assign(None, ANY, is_local=False)
        words = (self._text.name(each.strip()) for each in match[3].split(b"."))
        name = b".".join(words).lower()
        name = _SETTING_PHRASES.get(b" ".join(name.split()), name)
        if name in _OF_TRANSACTION:
            return None
        is_default = match[1] or match[4].strip() in (b"default", b"local", b"")
        value = None if is_default else ANY if b"." in name else self._value(name, match[4])
        return self._assign(name, value, is_local=bool(match[2]))

    def _value(self, name: bytes, code: bytes) -> bytes:
        """Return the text that `set_config` would take for the value of a SET command."""
        values = []
        for item in code.split(b","):
            if (match := _VALUE.fullmatch(item)) is None:
                return ANY
            value = (
                self._text.string(match[1]) if match[1] else self._text.name(match[2] or match[3])
            )
            values.append(b'"%b"' % value.replace(b'"', b'""') if name == b"search_path" else value)
        return b", ".join(values)

    def _read_do(self, code: bytes) -> None:
        language = b"plpgsql"
        if match := _LANGUAGE.search(code):
            language = self._text.name(match[1]) if match[1] else self._text.string(match[2])
            code = code[: match.start()] + code[match.end() :]
        body = b"".join(map(self._text.string, _STRINGS.findall(code)))
        read_body(body, language, self._findings, depth=self._depth + 1)

    def _read_dynamic(self, expression: bytes) -> None:
        """Read a command that is put together from strings, with `ANY` for the other parts."""
        text, findings = self._text, self._findings
        function = _FORMATTED.match(expression)
        if function is None:
            parts = [each.strip(b"() \t\r\n") for each in expression.split(b"||")]
        else:
            parts = list(arguments(expression, function.end()))
        values = [ANY if (value := text.literal(each)) is None else value for each in parts]
        if function is not None and function[1] == b"format":
            values = [_FORMAT_FIELD.sub(_format_field, values[0])]
        if function is not None and b"||" in expression[expression.rfind(b")") :]:
            values.append(ANY)
        read_body(b"".join(values), b"sql", findings, depth=self._depth + 1)
        if values[0] == ANY and not self._depth:  # A variable may hold one of the code's strings.
            for number in _STRINGS.findall(text.code):
                read_body(text.string(number), b"sql", findings, depth=NESTING_MAX)


def _format_field(field: re.Match[bytes]) -> bytes:
    """Replace a placeholder with `ANY`, which `%L` puts in quotes. `%%` is a percent sign."""
    return {b"L": b"'%b'" % ANY, b"%": b"%"}.get(field[1], ANY)


def read_body(body: bytes, language: bytes, findings: Findings, *, depth: int = 0) -> None:
    """Add the findings of a function's body or of a DO block."""
    if depth > NESTING_MAX:
        return findings.add_unknown_code()
    if language not in (b"sql", b"plpgsql"):
        for command in _foreign_commands(body, findings):
            read_body(command, b"sql", findings, depth=depth + 1)
        return None
    text = Skeleton(body)
    if text.is_unclosed:  # It must have been written for standard_conforming_strings = off.
        text = Skeleton(body, has_escapes=True)
    reader = Reader(text, findings, is_stored=True, depth=depth)
    if language == b"plpgsql":
        return reader.read_block()
    for code in dict.fromkeys(text.code.split(b";")):
        reader.read_command(code)
    return None


def _foreign_commands(body: bytes, findings: Findings) -> Iterator[bytes]:
    """Find the SQL in PL/Python, PL/Perl and the like, whose own syntax is not understood."""
    body = _FOREIGN_COMMENT.sub(b"", body)
    if _FOREIGN_MEMORY.search(body):
        findings.traits.add(Trait(Kind.OTHER_STATE, b"the session variables of its language"))
    for _, command, continuation in _FOREIGN_SQL.findall(body):
        yield _FOREIGN_FIELD.sub(ANY, command or ANY) + (ANY if continuation else b"")
