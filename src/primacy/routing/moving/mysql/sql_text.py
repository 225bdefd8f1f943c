"""Finds in a MySQL statement what the server cannot be asked about. No I/O.

A false match only makes the router end a session that it could have moved. The server's statement
counters reveal commands that these patterns miss.
"""

import regex  # The possessive quantifiers of `re` match wrongly on groups in Python 3.11.

EXECUTE_HEAD_BYTES = 10

_FLAGS = regex.DOTALL | regex.IGNORECASE
GAP = rb"(?:\s|/\*M?!\d*+|/\*.{0,2000}?\*/|(?:--\s|#)[^\n]{0,2000}+\n){0,500}+"
_STRING = rb"""'(?:[^'\\]|\\.|'')*+'|"(?:[^"\\]|\\.|"")*+\""""
_NAME = rb"(\w{1,64}+|`\w{1,64}+`)"

COMMAND = regex.compile(rb"%b([a-z]{2,12}+)\b" % GAP, _FLAGS)
FURTHER_COMMAND = regex.compile(rb";%b([a-z]{2,12}+)\b" % GAP, _FLAGS)
PREPARE = regex.compile(rb"\s*+prepare\s++%b\s++from\s*+(?:%b)[\s;]*+" % (_NAME, _STRING), _FLAGS)
DEALLOCATE = regex.compile(rb"\s*+(?:deallocate|drop)\s++prepare\s++%b[\s;]*+" % _NAME, _FLAGS)
CREATE_TABLE = regex.compile(rb"%bcreate\s++(?:or\s++replace\s++)?table\b" % GAP, _FLAGS)
KILL = regex.compile(
    rb"%bkill(?:\s++(?:hard|soft))?(?:\s++|/\*!\d*+|query|connection|\*/)++(\d{1,10}+)[\s;]*+"
    % GAP,
    _FLAGS,
)
SET_TRANSACTION = regex.compile(
    rb"\bset\s++transaction\b|@@(?:tx|transaction)_(?:read_only|isolation)\s*+:?=", _FLAGS
)
USES_TABLE = regex.compile(
    rb"\b(?:from|insert|update|replace|begin|start|commit|rollback)\b", _FLAGS
)
SET_ONE_SHOT = regex.compile(
    rb"(?<![\w@])(?:@@)?(timestamp|insert_id|rand_seed\d|pseudo_\w+|gtid_\w+|server_id"
    rb"|system_versioning_asof|(?:character_set|collation)_database"
    rb"|sql_auto_is_null(?!\s*+:?=\s*+(?:0|off|false|default)\b))\s*+:?=",
    _FLAGS,
)
SET_PARSING = regex.compile(rb"names|sql_mode|character|charset|collation", _FLAGS)
"""A SET that changes how the text of a statement is read."""
SET_TARGET = regex.compile(rb"(?<![\w@$])(?:@@)?`?(\w++)`?%b:?=" % GAP, _FLAGS)
READ_AT_EXECUTION = regex.compile(
    rb"autocommit|completion_type|(?:tx|transaction)_\w+|\w+_timeout|\w+_checks|\w+_buffer_size"
    rb"|max_(?:execution|statement)_time|time_zone|sql_(?:log_bin|notes|warnings|select_limit)"
    rb"|session_track_\w+|\w*tmp_\w*table_size|max_heap_table_size|lc_messages|profiling"
    rb"|long_query_time",
    _FLAGS,
)
"""Any other variable, such as `div_precision_increment`, may be read at PREPARE."""

VARIABLE = regex.compile(rb"""@@[\w.]*+|@([\w.$\x80-\xff]{1,64}+)|@[`'"]([^`'"]{1,64}+(?:``)?)""")
VARIABLE_OUTSIDE_STRINGS = regex.compile(
    rb"%b|`[^`]*+`|/\*(?!!).*?(?:\*/|\Z)|(?:--\s|#)[^\n]*+|%b" % (_STRING, VARIABLE.pattern),
    regex.DOTALL,
)

_DATA = rb"(`[^`]*+`)|%b|/\*(?!M?!).*?(?:\*/|\Z)|(?:--(?=[\0- ])|#)[^\n]*+"
_DATA_BY_ESCAPES = {
    True: regex.compile(_DATA % _STRING, regex.DOTALL),
    False: regex.compile(_DATA % rb"""'[^']*+'|"[^"]*+\"""", regex.DOTALL),
}

ROW_COUNTS = regex.compile(rb"\b(?:found_rows|row_count|last_gtid)\b", _FLAGS)
CONDITIONS = regex.compile(
    rb"\bshow\s++(?:count\S*+\s++)?(?:warnings|errors)\b|\b(?:warning|error)_count\b"
    rb"|\bget\s++(?:\w++\s++)?diagnostics\b",
    _FLAGS,
)
CLEARS_CONDITIONS = regex.compile(
    rb"%b(?:insert|update|delete|replace|create|alter|drop|(?:select|with)\b.*?\bfrom)\b" % GAP,
    _FLAGS,
)
"""On MariaDB, a statement that uses no table leaves the warnings of an earlier one."""
_COPIES_ID = regex.compile(rb"\bselect\b|\bduplicate\b|[(,=]\s*+@", _FLAGS)
LAST_VALUE = regex.compile(rb"\b(?:lastval\s*+\(|previous\s++value\s++for\b)|\.currval\b", _FLAGS)
INSERT_ID = regex.compile(rb"\blast_insert_id\b|@@(?:\w++\.)?identity\b", _FLAGS)
NEXT_VALUE = regex.compile(rb"\b(?:nextval\b|next\s++value\s++for\b)", _FLAGS)


RENEWED_BY = {
    b"found_rows": (b"select", b"with"),
    b"last_gtid": (b"insert", b"update", b"delete", b"replace", b"commit"),
}
"""Values that stay behind in a move, with the commands that give them a new value."""


def commands(text: bytes) -> list[bytes]:
    """Return the first word of each statement, and any that follows a semicolon in a string."""
    first = COMMAND.match(text)
    further = FURTHER_COMMAND.findall(text) if b";" in text else []
    return [each.lower() for each in (first[1] if first else b"", *further)]


def without_data(text: bytes, *, has_escapes: bool) -> bytes:
    """Replace strings and comments with a space. Executable comments are code."""
    code: bytes = _DATA_BY_ESCAPES[has_escapes].sub(rb"\1 ", text)
    return code


def may_give_id(text: bytes, request: bytes, found: int) -> bool:
    """Whether an insert may have supplied this key itself, which leaves LAST_INSERT_ID() alone."""
    binary = found.to_bytes(8, "little").rstrip(b"\0")
    is_parameter = request[:1] != b"\3" and binary in request[EXECUTE_HEAD_BYTES:]
    digits = rb"(?<!\d)%d(?!\d)" % found
    return is_parameter or bool(_COPIES_ID.search(text) or regex.search(digits, text + request))


def binds_at_prepare(text: bytes) -> bool:
    """Whether a SET may change what a statement means if it is prepared again."""
    names = SET_TARGET.findall(text)
    return bool(SET_PARSING.search(text)) or not all(map(READ_AT_EXECUTION.fullmatch, names))


def variables(text: bytes, *, in_strings: bool) -> set[bytes]:
    found = (VARIABLE if in_strings else VARIABLE_OUTSIDE_STRINGS).findall(
        text, overlapped=in_strings
    )
    return {(plain or quoted).lower() for plain, quoted in found if plain or quoted}
