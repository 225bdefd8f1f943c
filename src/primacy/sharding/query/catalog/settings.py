"""Finds the settings under which a server reads a statement differently from the planner.

`SET` cannot choose most of them, but a server or a role can have them as defaults.
"""

import re

from primacy.sharding.query.catalog.model import Fetch

_KNOWN_MODES = """
ALLOW_INVALID_DATES ERROR_FOR_DIVISION_BY_ZERO IGNORE_BAD_TABLE_OPTIONS IGNORE_SPACE
NO_AUTO_CREATE_USER NO_AUTO_VALUE_ON_ZERO NO_DIR_IN_CREATE NO_ENGINE_SUBSTITUTION NO_FIELD_OPTIONS
NO_KEY_OPTIONS NO_TABLE_OPTIONS NO_UNSIGNED_SUBTRACTION NO_ZERO_DATE NO_ZERO_IN_DATE
ONLY_FULL_GROUP_BY REAL_AS_FLOAT SIMULTANEOUS_ASSIGNMENT STRICT_ALL_TABLES STRICT_TRANS_TABLES
TIME_ROUND_FRACTIONAL TIME_TRUNCATE_FRACTIONAL TRADITIONAL
"""
"""The parts of `sql_mode` that change no quoting, no precedence and no constant's meaning."""


def foreign_syntax(engine: str, fetch: Fetch) -> str:
    """Return such a setting of the session, or "" if it has none."""
    if engine == "sqlite":
        return ""
    if engine == "postgresql":
        [(value,)] = fetch("SELECT pg_catalog.current_setting('standard_conforming_strings')")
        return "" if value == "on" else "standard_conforming_strings = off"
    [(modes,)] = fetch("SELECT @@sql_mode")
    unknown = sorted(set(modes.split(",")) - {"", *_KNOWN_MODES.split()})
    return f"the sql_mode {', '.join(unknown)}" if unknown else ""


def zone_with_summer_time(engine: str, fetch: Fetch) -> str:
    """On MariaDB and MySQL, return the session's `time_zone` unless it has a fixed offset."""
    if engine not in ("mariadb", "mysql"):
        return ""
    [(zone, system)] = fetch("SELECT @@time_zone, @@system_time_zone")
    return "" if re.fullmatch(r"[+-]\d+:\d+|UTC", system if zone == "SYSTEM" else zone) else zone
