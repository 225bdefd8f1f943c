"""The values of a PostgreSQL connection's settings, and what a SET or RESET changes. No I/O.

A sharded connection has a session on each shard, and any of them can be replaced after a failover.
`state.py` keeps their settings equal with the parts of this module:

1. `command_of` finds the settings that a statement changes: `timezone` for `SET TIME ZONE 'UTC'`.
2. After one shard has run the statement, `read_query` reads the resulting values there.
3. `SettingValues` remembers them, and writes the SQL that gives them to another session.
"""

from dataclasses import dataclass

from primacy.sharding.query.sql.lexer import (
    fold_ascii,
    identifier,
    postgresql_literal,
    quote,
    top_level,
    with_plain_names,
)
from primacy.sharding.sessions.qualified import qualified

ALL = "all"
"""The name that stands for every setting, as in RESET ALL."""
IDENTITY = ("session_authorization", "role")
"""RESET ALL leaves these alone. Setting the first one resets the second."""

_FORMS = {
    "SESSION AUTHORIZATION": IDENTITY,
    "SESSION CHARACTERISTICS": tuple(
        f"default_transaction_{each}" for each in ("isolation", "read_only", "deferrable")
    ),
    "TRANSACTION ISOLATION": ("transaction_isolation",),
    # No setting has this name. `SessionState.check_setting` refuses it for the word "snapshot".
    "TRANSACTION SNAPSHOT": ("transaction snapshot",),
    "TIME ZONE": ("timezone",),
    "XML OPTION": ("xmloption",),
    "SCHEMA": ("search_path",),
    "NAMES": ("client_encoding",),
}
"""The special forms of SET, each with the settings that it changes."""
_READ = qualified("""
SELECT n, current_setting(n, true), current_setting('role'), current_schemas(true)::text,
  CASE WHEN strpos(n, '.') = 0 AND current_setting('role') <> 'none'
    THEN (SELECT context <> 'user' FROM pg_settings WHERE lower(name) = n) END
FROM unnest(ARRAY[{}]::text[]) n""")
"""`read_query` describes the columns. The braces take the settings' names."""
_DEFINE = qualified("""
SELECT set_config(n, '', true) FROM unnest(ARRAY[{}]::text[]) n
WHERE current_setting(n, true) IS NULL""")
"""Sets each custom setting that the session does not know yet to the empty string."""


@dataclass(frozen=True, slots=True)
class Command:
    names: tuple[str, ...]
    """The settings that it may change, in lower case, or only `ALL`."""
    is_reset: bool
    is_local: bool


@dataclass(frozen=True, slots=True)
class Value:
    text: str
    role: str = ""
    """The role whose privilege was needed to set it, if that was not the login's own."""


def command_of(sql: str) -> Command:
    """Read a SET or RESET statement. The server judges its syntax.

    | Statement                   | `names`        | Flag       |
    | --------------------------- | -------------- | ---------- |
    | SET SESSION TIME ZONE 'UTC' | `timezone`     |            |
    | SET SESSION AUTHORIZATION x | `IDENTITY`     |            |
    | SET LOCAL SCHEMA 'a'        | `search_path`  | `is_local` |
    | SET local.tenant = 1        | `local.tenant` |            |
    | RESET ALL                   | `ALL`          | `is_reset` |
    """
    verb, *rest = top_level(with_plain_names(sql), "postgresql")
    words = [each.keyword or each.text for each in rest]
    # Skip the scope LOCAL or SESSION, unless the word begins a dotted name or a special form.
    may_be_scope = words[1:2] != ["."] and " ".join(words[:2]) not in _FORMS
    is_local = may_be_scope and words[:1] == ["LOCAL"]
    if is_local or (may_be_scope and words[:1] == ["SESSION"]):
        rest, words = rest[1:], words[1:]
    # Find the end of a dotted name, whose parts alternate with the dots.
    end = 1
    while words[end : end + 1] == ["."]:
        end += 2
    plain = ".".join(fold_ascii(identifier(each, "postgresql")) for each in rest[:end:2])
    # A special form has two words, like TIME ZONE, or one, like SCHEMA. The second candidate is the
    # whole name, so that `schema.names` is not taken for SCHEMA.
    forms = (" ".join(words[:2]), " ".join(words[:end]))
    names = next((_FORMS[each] for each in forms if each in _FORMS), (plain,))
    return Command(IDENTITY if plain == IDENTITY[0] else names, verb.keyword == "RESET", is_local)


def read_query(names: tuple[str, ...]) -> str:
    """Return a query with one row for each name, and these columns:

    1. The name.
    2. Its value, or NULL if the session does not know the setting.
    3. The role that SET ROLE has chosen, or "none".
    4. The schemas in which names are now looked up. A new search path or role can change them, and
       the gateway's planner has to notice that.
    5. Whether setting it needs a privilege. This is NULL for a custom setting, or without a role.
    """
    return _READ.format(", ".join(map(postgresql_literal, names)))


def assignment(name: str, value: str, *, is_local: bool) -> str:
    arguments = postgresql_literal(name), postgresql_literal(value), str(is_local)
    return f"SELECT pg_catalog.set_config({', '.join(arguments)})"


def reset(name: str) -> str:
    parts = (quote(each, "postgresql") for each in name.split("."))
    return "RESET ALL" if name == ALL else f"RESET {'.'.join(parts)}"


class SettingValues:
    """The settings in which a connection differs from a new session."""

    def __init__(self) -> None:
        self.values: dict[str, Value] = {}
        self.custom_names: set[str] = set()
        """The settings with a dot in their name, such as `app.user`, that have ever been set.

        After any reset, such a setting is empty instead of NULL, which all sessions must show.
        `SessionState._define` in `state.py` adds the names; `assign` does not.
        """
        self._has_changed_user = False

    def assign(self, name: str, value: Value | None) -> None:
        """Record a setting's value, or reset it if `value` is None."""
        self._has_changed_user |= name == IDENTITY[0]
        if name == ALL:
            self.values = {key: each for key, each in self.values.items() if key in IDENTITY}
        elif value is None:
            self.values.pop(name, None)
        else:
            self.values[name] = value

    def statements(self) -> str:
        """Return SQL that gives any session these values, whatever it had before."""
        values = self.values
        statements = ["RESET SESSION AUTHORIZATION"] if self._has_changed_user else []
        statements += ["RESET ROLE", "RESET ALL"]
        if unset := sorted(self.custom_names - values.keys()):
            statements.append(_DEFINE.format(", ".join(map(postgresql_literal, unset))))
        # The user and role come last, since they may lack the privilege for the other settings.
        for name in [
            *(n for n in values if n not in IDENTITY),
            *(n for n in IDENTITY if n in values),
        ]:
            sql = assignment(name, values[name].text, is_local=False)
            if role := values[name].role:
                sql = f"{assignment('role', role, is_local=False)}; {sql}; RESET ROLE"
            statements.append(sql)
        return "; ".join(statements)
