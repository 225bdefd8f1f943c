"""Decides what happens to a file's statement on its way to the router. No I/O."""

import re

PROTECTED = frozenset(
    {b"information_schema", b"kept", b"mysql", b"performance_schema", b"primacy", b"sys"}
)
"""The databases on which a file gets no rights."""

_ON_ACCOUNTS = re.compile(
    rb"\b(?:grant|revoke|(?:create|replace|alter|drop|rename)\s+user|password|default\s+role)\b",
    re.I,
)
_OTHERS_ACCOUNT = re.compile(
    rb"\broot\b|primacy|lane\d|mariadb\.sys|mysql\.(?:sys|session|infos)", re.I
)
_NAMES_A_PATH = re.compile(rb"\b(?:data|index)\s+directory\b|\binfile\b", re.I)
_LOADS_SUITE_DATA = re.compile(
    rb"(\s*load\s+(?:data|xml)\s+(?:low_priority\s+|concurrent\s+)?)(?:local\s+)?infile\s+"
    rb"['\"][\w./-]*std_data/((?:[\w-]+/)*[\w.-]+)['\"]",
    re.I,
)
_DATABASE = re.compile(
    rb"\b(?:create|drop)\s+(?:or\s+replace\s+)?(?:database|schema)\s+"
    rb"(?:if\s+(?:not\s+)?exists\s+)?(?:`([^`]+)`|(\w+))",
    re.I,
)
_DESTROYS = re.compile(
    rb"\s*(?:drop|truncate|create\s+or\s+replace|(?=revoke))\s*(?!\s|temporary|prepare|index)(\w+)",
    re.I,
)
_DROPS_ONE_TABLE = re.compile(rb"\s*drop\s+table\s+`?(\w+)`?\s*", re.I)
_KINDS = {
    **dict.fromkeys((b"database", b"schema"), "everything"),
    **dict.fromkeys((b"user", b"role", b"revoke"), "accounts"),
    **dict.fromkeys((b"procedure", b"function", b"package", b"event", b"trigger"), "programs"),
}


def rewritten(sql: bytes, data_folder: bytes, database: str = "test") -> bytes | None:
    """Return what to send, or None if it names a path or an account that is not the file's."""
    head = b""
    if found := _LOADS_SUITE_DATA.match(sql):
        head = b"%bLOCAL INFILE '%b/%b'" % (found[1], data_folder, found[2])
        sql = sql[found.end() :]
    if _NAMES_A_PATH.search(sql) or (_ON_ACCOUNTS.search(sql) and _OTHERS_ACCOUNT.search(sql)):
        return None
    sql = sql.replace(b"localhost", b"127.0.0.1")  # A cluster's servers resolve no names.
    return head + re.sub(rb"\btest\b", database.encode(), sql)


def databases_named(sql: bytes) -> set[str]:
    """Return the databases that a statement creates or drops, and that a file may have."""
    names = {quoted or plain for quoted, plain in _DATABASE.findall(sql)}
    allowed = (each for each in names if each.lower() not in PROTECTED)
    return {each.decode() for each in allowed if re.fullmatch(rb"[\w$ #.-]{1,50}", each)}


def destroyed(sql: bytes) -> str | None:
    """Return the kind of objects that are to be compared before the statement removes them."""
    found = _DESTROYS.match(sql)
    return found and _KINDS.get(found[1].lower(), "tables")


def searches_for_rows(sql: bytes) -> bool:
    return sql.lstrip()[:6].lower() in (b"update", b"delete")


def dropped_table(sql: bytes) -> str | None:
    found = _DROPS_ONE_TABLE.fullmatch(sql)
    return found and found[1].decode()
