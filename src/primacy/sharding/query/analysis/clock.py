"""Finds where SQL reads the clock, and writes a given time there.

The search works on tokens, and a `Span` is a range of characters in the text. A replacement is a
template, in which `{0}` stands for the transaction's time and `{1}` for the statement's.
"""

import re
from collections.abc import Iterator

from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.analysis.code import reach, scan
from primacy.sharding.query.catalog.model import Catalog
from primacy.sharding.query.sql.lexer import identifier, quote, without_comments, words
from primacy.sharding.query.sql.parameters import MARKER, Values
from primacy.sharding.query.sql.syntax import Editor, Span
from primacy.sharding.sessions.clock import ShardClock
from primacy.sqlwire.lexer import Token
from primacy.sqlwire.table_names import split_at_commas

TIME_TYPE = re.compile(
    r"(?i)(?:pg_catalog\.)?(?:date|time(?:stamp)?(?:tz)?(?:\(\d\))?(?: with(?:out)? time zone)?)"
)
"""The types of PostgreSQL that take `now` as an input."""
_HINTS = re.compile(r"(?i)now|today|tomorrow|yesterday|date|time|age\s*\(|julianday|unixepoch")
"""Every reading of the clock contains one of these."""
_INSTANT = "CAST('{0}' AS pg_catalog.timestamptz)"
_INPUTS = {"now": _INSTANT} | {
    word: f"(CAST({_INSTANT} AS pg_catalog.date) + {days})"
    for days, word in enumerate(("yesterday", "today", "tomorrow"), -1)
}
"""The strings that stand for a time, with their values on PostgreSQL."""
_WORDS = re.compile(f"(?i){'|'.join(_INPUTS)}")
_RELATIVE = re.compile(rf"[\W\d]*(?:(?:{'|'.join(_INPUTS)})(?:[\W\d]|[ap]m|utc)*)+")
"""Also matches the likes of `tomorrow 9:00` and `[today,)`."""
_RELATIVE_CHARS_MAX = 60
_KEYWORD_TYPES = {
    "CURRENT_DATE": "date",
    "CURRENT_TIME": "timetz",
    "CURRENT_TIMESTAMP": "timestamptz",
    "LOCALTIME": "time",
    "LOCALTIMESTAMP": "timestamp",
}
_POSTGRESQL_FUNCTIONS = ("now", "transaction_timestamp", "statement_timestamp")
_MYSQL_CLOCK = re.compile(
    r"(?i)\b(?:(?:now|curdate|curtime)\s*\(|unix_timestamp\s*\(\s*\)|localtime(?:stamp)?\b"
    r"|(?:current|utc)_(?:date|time|timestamp)\b)|@@(?:\w+\.)?`?timestamp\b"
)
_SQLITE_KEYWORDS = {"CURRENT_DATE": "date", "CURRENT_TIME": "time", "CURRENT_TIMESTAMP": "datetime"}
_SQLITE_FUNCTIONS = ("DATE", "TIME", "DATETIME", "JULIANDAY", "UNIXEPOCH", "STRFTIME", "TIMEDIFF")
_QUALIFIER = re.compile(r'(\w+|"[^"]+"|`[^`]+`)\s*\.\s*$')
_NEARBY_CHARS_MAX = 200
"""This covers the longest names of a table and its column, with their quotes and an operator."""
_NAMING_CLAUSES = {"SELECT", "RETURNING", "FROM", "JOIN", "USING", "GROUP", "HAVING", "ORDER"}
"""Here an expression can name a column, or has to match one that does."""
_COLUMN = r'(?:[\w"]+\.)*(\w+|"[^"]+")'
_CAST_AFTER = re.compile(r"(?i)\s*(?:::|AS\s)\s*([\w.]+)")
_TYPE_BEFORE = re.compile(rf"(?i)(?<![\w.])({TIME_TYPE.pattern.removeprefix('(?i)')})\s*$")
_COLUMN_AFTER = re.compile(rf"\s*(?:[<>=!]+|-)\s*{_COLUMN}")
_COLUMN_BEFORE = re.compile(
    rf"(?i){_COLUMN}\s*(?:[<>=!]+|-|(?:\sNOT)?\s+(?:BETWEEN(?:\s+\S+\s+AND)?|IN\s*\([^()]*))\s*$"
    rf"|\b(?:coalesce|least|greatest|nullif)\(\s*{_COLUMN}\s*,\s*$"
)


def with_arguments(text: str, engine: str) -> list[tuple[Token, list[Token]]]:
    """Return each name or keyword with its argument list, which includes the parentheses.

    The list is empty if no parenthesis follows the word. An alias after AS is left out.
    """
    tokens = list(without_comments(text, engine))
    open_at = []
    list_ends: dict[int, int] = {}  # By the index of the opening parenthesis.
    for index, token in enumerate(tokens):
        if token.text == "(":
            open_at.append(index)
        elif token.text == ")" and open_at:
            list_ends[open_at.pop()] = index + 1
    calls = []
    for index, token in enumerate(tokens):
        start = index + 1
        arguments = tokens[start : list_ends.get(start, start)]
        is_alias = not arguments and index > 0 and tokens[index - 1].keyword == "AS"
        if (token.keyword or (arguments and token.kind == "quoted")) and not is_alias:
            calls.append((token, arguments))
    return calls


def qualifier_of(word: Token, text: str) -> re.Match[str] | None:
    """Find the name and the dot that precede a word, as in `pg_catalog.now`."""
    return _QUALIFIER.search(text, max(word.start - _NEARBY_CHARS_MAX, 0), word.start)


def reads_clock(text: str, engine: str) -> bool:
    """Whether the text itself may read the clock, apart from its parameters."""
    if not _HINTS.search(text):
        return False
    if DIALECTS[engine].is_mysql:
        return bool(_MYSQL_CLOCK.search(text))
    if engine == "sqlite":
        return any(_sqlite_reads(text, {}))
    inputs = (_relative_time(each.text, {}) for each in without_comments(text, engine))
    return any(_postgresql_calls(text)) or any(inputs)


def reaches_clock(catalog: Catalog, text: str) -> bool:
    """Whether a statement may read the clock, also through its views, defaults and stored code."""
    uses = reach(catalog, text)
    codes = [text, *(each.view for each in uses.reads.values())]
    tables = [table for each in uses.writes.values() for table in catalog.changed_with(each)]
    if is_mysql := DIALECTS[catalog.engine].is_mysql:
        codes += [catalog.routines.get(name, "") for name in uses.calls]
        for table in tables:
            codes += [*table.triggers.values(), *table.on_update.values()]
    if is_mysql or words(text, catalog.engine) & {"insert", "replace", "merge", "default"}:
        codes += [catalog.default_of(column) for table in tables for column in table.columns]
    return bool(is_mysql and uses.unknown) or any(reads_clock(it, catalog.engine) for it in codes)


def names_time(value: object) -> str:
    """The text in lower case, if a parameter is one such as `now`, or else ""."""
    value = getattr(value, "data", value)  # The gateway's parameters are encoded.
    if not isinstance(value, str | bytes) or len(value) > _RELATIVE_CHARS_MAX:
        return ""
    text = (value if isinstance(value, str) else value.decode("latin-1")).strip().lower()
    return text if _RELATIVE.fullmatch(text) else ""


def _relative_time(sql: str, values: Values) -> str:
    """`names_time` for a literal or marker."""
    if not sql.startswith("'"):
        return ""
    parameter = MARKER.fullmatch(sql)
    return names_time(values.get(parameter[1]) if parameter else sql[1:-1])


def time_input(sql: str, values: Values) -> str:
    """The template for a literal or marker that has a value such as `now`, or else ""."""
    return _INPUTS.get(_relative_time(sql, values), "")


def with_time(catalog: Catalog, text: str, values: Values, shard: ShardClock) -> str:
    """Replace the readings of the clock in PostgreSQL's or SQLite's SQL. Columns keep their names.

    The shard is asked only if there are any. A string that may be a time and has no template is
    checked instead: the statement must still be valid with a meaningless word in its place.
    """
    if not (_HINTS.search(text) or any(map(names_time, values.values()))):
        return text
    if catalog.engine == "sqlite":
        places = dict(_sqlite_reads(text, values))
    else:
        places = dict(_postgresql_calls(text)) | dict(_postgresql_inputs(catalog, text, values))
    if doubtful := [span for span, template in places.items() if not template]:
        trial = Editor(text)
        for span in doubtful:
            given = _relative_time(text[slice(*span)], values).replace("'", "''")
            trial.edits[span] = f"'{_WORDS.sub('xyz', given)}'"
            del places[span]
        shard.check_no_time(str(trial))
    if not places:
        return text
    now = shard.times()
    editor = Editor(text)
    # A single request has no time of its own, and may read that of its statement from the shard.
    editor.edits = {at: it.format(*now) for at, it in places.items() if now[1] or "{1}" not in it}
    # SQLite names a column after its expression, so a reference to that name has to change too.
    for token in without_comments(text, "sqlite") if catalog.engine == "sqlite" else ():
        name = identifier(token, "sqlite") if token.kind == "quoted" else ""
        if reads_clock(name, "sqlite") and not _column_types(catalog, text, name):
            renamed = with_time(catalog, name, {}, shard)
            editor.edits[token.start, token.end] = quote(renamed, "sqlite")
    return str(editor)


def _sqlite_reads(text: str, values: Values) -> Iterator[tuple[Span, str]]:
    """These are the keywords, and the date functions whose time is 'now' or is left out."""
    for word, rest in with_arguments(text, "sqlite"):
        name = identifier(word, "sqlite").upper()
        if word.keyword in _SQLITE_KEYWORDS and not qualifier_of(word, text):
            yield (word.start, (rest or [word])[-1].end), _SQLITE_KEYWORDS[name] + "('{0}')"
        if not rest or name not in _SQLITE_FUNCTIONS:
            continue
        given = [
            [token for token in argument if token.text not in ("(", ")")]
            for argument in split_at_commas(rest[1:-1])
        ]
        first = int(name == "STRFTIME")  # Its format comes first.
        arguments = [each for each in given[first : first + 1 + (name == "TIMEDIFF")] if each]
        if not arguments:
            yield (rest[-1].start, rest[-1].start), ", " * first + "'{0}'"
        for token in (each[0] for each in arguments if len(each) == 1):
            if time_input(token.text, values) == _INSTANT:
                yield (token.start, token.end), "'{0}'"
            elif token.text.lower() in ("'subsec'", "'subsecond'"):
                yield (token.start, token.start), "'{0}', "


def _postgresql_calls(text: str) -> Iterator[tuple[Span, str]]:
    naming: set[int] | None = None
    for word, rest in with_arguments(text, "postgresql"):
        name = identifier(word, "postgresql")
        is_age = name == "age" and _is_one_time(rest)
        is_call = name in _POSTGRESQL_FUNCTIONS and len(rest) == 2
        if not (is_age or is_call or word.keyword in _KEYWORD_TYPES):
            continue
        # Any other qualifier than PostgreSQL's own schema shows a user's column or function.
        qualifier = qualifier_of(word, text)
        if qualifier and qualifier[1].strip('"').lower() != "pg_catalog":
            continue
        if is_age:  # With one argument, it subtracts from the current date.
            yield (rest[0].end, rest[0].end), _INPUTS["today"] + ", "
            continue
        precision = f"({rest[1].text})" if len(rest) == 3 and rest[1].text.isdecimal() else ""
        type_name = f"pg_catalog.{_KEYWORD_TYPES.get(word.keyword, 'timestamptz')}{precision}"
        value = _INSTANT.replace("{0}", "{1}") if name == "statement_timestamp" else _INSTANT
        naming = _naming_offsets(text) if naming is None else naming
        # A subquery lends its column's name to the cast, but hides the value from the optimizer.
        value = f'(SELECT {value} AS "{name}")' if word.start in naming else value
        start = qualifier.start() if qualifier else word.start
        yield (start, (rest or [word])[-1].end), f"CAST({value} AS {type_name})"


def _is_one_time(arguments: list[Token]) -> bool:
    """Whether `age()` has one argument, and that is no transaction ID."""
    is_id = any(re.search(r"(?i)xm(in|ax)$|xid$", each.text) for each in arguments)
    return len(arguments) > 2 and len(list(split_at_commas(arguments[1:-1]))) == 1 and not is_id


def _naming_offsets(text: str) -> set[int]:
    """Return where the tokens of the `_NAMING_CLAUSES` begin."""
    offsets = set()
    levels = [False]
    for token in without_comments(text, "postgresql"):
        if token.text == "(":
            levels.append(levels[-1])
        elif token.text == ")" and len(levels) > 1:
            levels.pop()
        elif token.keyword in _NAMING_CLAUSES or token.keyword in ("WHERE", "VALUES", "SET"):
            levels[-1] = token.keyword in _NAMING_CLAUSES
        elif levels[-1]:
            offsets.add(token.start)
    return offsets


def _postgresql_inputs(catalog: Catalog, text: str, values: Values) -> Iterator[tuple[Span, str]]:
    """A string such as 'now' is a time if a cast or the column next to it says so.

    The template is empty if only the server can tell.
    """
    for token in without_comments(text, "postgresql"):
        if not _relative_time(token.text, values):
            continue
        start, template = token.start, "CAST({value} AS {type})"
        nearby = max(token.start - _NEARBY_CHARS_MAX, 0), token.start
        cast = _CAST_AFTER.match(text, token.end)
        if prefix := _TYPE_BEFORE.search(text, *nearby):
            start, types = prefix.start(), {prefix[1]}
        elif cast and ("::" in cast[0] or re.search(r"(?i)CAST\s*\(\s*$", text[slice(*nearby)])):
            template, types = "{value}", {cast[1]}
        else:
            column = _COLUMN_AFTER.match(text, token.end) or _COLUMN_BEFORE.search(text, *nearby)
            types = _column_types(catalog, text, column[column.lastindex or 0]) if column else set()
        value = time_input(token.text, values)
        if value and len(types) == 1 and TIME_TYPE.fullmatch(min(types)):
            yield (start, token.end), template.format(value=value, type=min(types))
        elif not types or any(_may_hold_time(catalog, each) for each in types):
            yield (token.start, token.end), ""


def _may_hold_time(catalog: Catalog, type_name: str) -> bool:
    """The catalog lists an enum's labels, and none for a domain or range."""
    if (labels := catalog.definitions.get(f"type {type_name}")) is not None:
        return labels == "{}"
    return bool(re.search(r"(?i)date|time|ts\w*range", type_name))


def _column_types(catalog: Catalog, text: str, *names: str) -> set[str]:
    """The types of the columns with these names, in the tables that the text names."""
    wanted = {each.strip('"').lower() for each in names}
    tables = scan(catalog, text).reads.values()
    return {each.type for table in tables for each in table.columns if each.name.lower() in wanted}
