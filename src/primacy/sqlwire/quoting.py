"""Quotes the names of objects for SQL text."""


def quoted(name: str) -> str:
    """Quote a name for SQLite and PostgreSQL."""
    return '"' + name.replace('"', '""') + '"'


def backquoted(*parts: object) -> str:
    """Quote a name, which may be qualified, for a MariaDB or MySQL statement without arguments."""
    return ".".join("`" + str(part).replace("`", "``") + "`" for part in parts)
