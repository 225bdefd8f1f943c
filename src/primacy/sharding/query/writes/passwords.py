"""Recognizes a change of a password, which the connection needs for its later logins."""

import re
from dataclasses import dataclass, field

from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.sql.lexer import find, identifier, top_level

_CURRENT_USER_WORDS = ("CURRENT_USER", "CURRENT_ROLE", "SESSION_USER", "USER")
HASHED = re.compile(r"SCRAM-SHA-256\$.*|md5[0-9a-f]{32}|\*[0-9A-F]{40}")
"""A password that is given as a hash of PostgreSQL or MySQL, and so cannot be used to log in."""


@dataclass(frozen=True, slots=True)
class NewPassword:
    user: str
    """Empty for the current one."""
    value: Constant = field(repr=False)


def new_password(text: str, engine: str) -> NewPassword | None:
    """Return the user and password of ALTER USER, ALTER ROLE or SET PASSWORD, or else None."""
    parts = top_level(text, engine) if re.search("(?i)PASSWORD|IDENTIFIED", text) else []
    if find(parts, "ALTER USER", "ALTER ROLE") == 0 and len(parts) > 3:
        user = "" if parts[2].keyword in _CURRENT_USER_WORDS else identifier(parts[2], engine)
        index = find(parts, "PASSWORD" if engine == "postgresql" else "BY", start=3) + 1
    elif find(parts, "SET PASSWORD") == 0 and len(parts) > 3:
        is_own = parts[2].keyword != "FOR" or parts[3].keyword in _CURRENT_USER_WORDS
        user = "" if is_own else identifier(parts[3], engine)
        index = next((n + 1 for n, each in enumerate(parts) if each.text == "="), len(parts))
    else:
        return None
    # The password is the token at `index`, or is inside MariaDB's `PASSWORD('...')` there.
    given = [each.text for each in parts[index : index + 2]] or [""]
    literal = given[-1][1:-1].strip() if given[0].upper() == "PASSWORD" else given[0]
    value = constant_of(literal, engine)
    return NewPassword(user, value) if value else None
