"""Checks a client's settings, and notices those on which planning depends.

The sharded driver's `SessionState` keeps settings equal on all shards, and refuses some by name.
PostgreSQL's clients set several of those whenever they connect, so this subclass accepts them if
their values are harmless.
"""

import re
from collections.abc import Callable, Mapping

from primacy.gateway.postgresql.errors import SqlError
from primacy.gateway.postgresql.text import decoded
from primacy.sharding.client.interface import Connection
from primacy.sharding.client.settings import Value
from primacy.sharding.client.state import SessionState
from primacy.sharding.query.refusal import refused

STARTUP = {
    b"client_encoding": b"UTF8",
    b"standard_conforming_strings": b"on",
    b"datestyle": b"ISO",
    b"extra_float_digits": b"1",
}
"""These replace the defaults of the server and the role. A client may choose other values."""

_ACCEPTED_VALUES = {
    "client_encoding": ("'?(?:utf.?8|unicode|sql.?ascii)'?", "UTF8"),
    "standard_conforming_strings": ("on|true", "on"),
    # Values move between shards as text, and other formats would change them.
    "datestyle": (r"(?:iso|ymd|dmy|mdy|us|(?:non)?euro(?:pean)?|[ ,])+", "ISO"),
    "extra_float_digits": (r"\+? ?[123]", "1"),
}
"""For each setting, a pattern of its allowed values, and the value that an error suggests."""
_ACCEPTED = ("SEARCH_PATH", *map(str.upper, _ACCEPTED_VALUES))
"""The settings that the driver would judge by their names, but whose values decide here."""
_OPTION = re.compile(r"\s*(?:-c\s*|--)([\w.-]+)=((?:[^\s\\]|\\.)*)\s*")
"""One setting in the startup parameter `options`: `-c name=value` or `--name=value`."""


class Settings(SessionState):
    def __init__(
        self,
        executor: Connection,
        on_change: Callable[[str], None],
        on_schemas: Callable[[str], None],
    ) -> None:
        """`on_change` gets the name of a changed setting, and `on_schemas` the search path."""
        super().__init__(executor)
        self._on_change = on_change
        self._on_schemas = on_schemas

    def check_setting(self, name: str, text: str) -> None:
        if name.startswith("TRANSACTION_"):
            hint = "Use SET TRANSACTION."
            raise refused(f"{name.lower()} cannot be set on a sharded database", hint)
        if name not in _ACCEPTED:
            super().check_setting(name, text)

    def check_value(self, name: str, value: str) -> None:
        """Refuse a value that the gateway cannot work with. Both arguments are in lower case."""
        pattern, suggested = _ACCEPTED_VALUES.get(name, ("(?s:.*)", ""))
        if not re.fullmatch(f"{pattern}|default|from current", value):
            raise refused(f"{name} cannot be {value} on a sharded database", f"Use {suggested}.")
        super().check_value(name, value)

    def assign(self, name: str, value: Value | None, *, source: str = "") -> None:
        super().assign(name, value, source=source)
        self._on_change(name)

    def _note_schemas(self, schemas: str) -> None:
        self._on_schemas(schemas)

    def startup(self, given: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """The parameters for the shards, from those of a client's startup message."""
        requested = {decoded(name).lower(): decoded(value) for name, value in given.items()}
        options = requested.pop("options", "").strip()
        if _OPTION.sub("", options):
            raise SqlError("0A000", "options can contain only -c NAME=VALUE")
        for name, value in _OPTION.findall(options):
            requested.setdefault(name.lower().replace("-", "_"), re.sub(r"\\(.)", r"\1", value))
        chosen = dict(STARTUP)
        for name, value in requested.items():
            if name in ("user", "database", "replication") or name.startswith("_pq_."):
                continue
            self.check_setting(name.upper(), name.upper())
            self.check_value(name, value.lower())
            if name != "client_encoding":
                chosen[name.encode()] = value.encode()
        return chosen
