"""Keeps those settings of a data directory's own `postgresql.conf` that decide query results.

primacy runs the server with a configuration file of its own. Without these settings, a new cluster
would lack the text search configuration that initdb chose, and an imported database would read
dates or resolve names differently. They are kept in the data directory, so that copies and backups
bring them along. `[postgresql.settings]` overrides them.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from primacy.engines.postgresql.parameters import RESERVED, RUNS_CODE
from primacy.engines.programs import Owner, run_briefly
from primacy.errors import Corrupt
from primacy.runtime.files import replace_file

FILE_NAME = "primacy_settings.json"
INCLUDES_DEPTH_MAX = 10
"""The server's own limit."""

DECIDE_RESULTS = frozenset(
    """
    array_nulls bytea_output datestyle default_text_search_config default_transaction_isolation
    extra_float_digits intervalstyle lc_monetary lc_numeric lc_time quote_all_identifiers
    row_security search_path standard_conforming_strings timezone timezone_abbreviations
    transform_null_equals xmlbinary xmloption
    """.split()  # noqa: SIM905 - a list of words is easier to read than quoted lines.
)
"""The built-in settings that an import and a restore pass on. Any user may set them."""

# The beginnings of the names of PostgreSQL's groups of settings that affect results.
_GROUPS = (
    "Client Connection Defaults / Locale",
    "Client Connection Defaults / Statement",
    "Version and Platform Compatibility",
)
# Matches `name = 'quoted value'` and `name = value`. The equals sign is optional.
_LINE = re.compile(r"\s*([A-Za-z_][\w.$]*)\s*=?\s*(?:'((?:[^'\\]|\\.|'')*)'|([^\s#']+))")
_ESCAPES = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}


def initial_settings(pgdata: Path) -> dict[str, str]:
    """Return the settings that were kept when this data became a cluster's, if any."""
    path = pgdata / FILE_NAME
    try:
        kept = msgspec.json.decode(path.read_bytes(), type=dict[str, str])
    except FileNotFoundError, PermissionError:
        return {}
    except (msgspec.DecodeError, UnicodeError) as error:
        raise Corrupt(f"{path} cannot be read: {error}", hint="Copy it from a replica.") from error
    return {name: value for name, value in kept.items() if _is_allowed(name)}


def keep_settings(pgdata: Path, kept: Mapping[str, str], owner: Owner) -> None:
    replace_file(pgdata / FILE_NAME, [msgspec.json.encode(kept)], owner=owner)


def affecting_results(settings: Mapping[str, str], server: str, owner: Owner) -> dict[str, str]:
    """Return those of `settings` that can affect the results of queries.

    These are the settings that the `server` program lists in `_GROUPS`, and custom ones, which have
    a dot in their name.
    """
    described = run_briefly([server, "--describe-config"], owner=owner).stdout.splitlines()
    # Each row begins with the setting's name, its context and its group.
    rows = [line.split("\t") for line in described if line.count("\t") > 1]
    names = {row[0].lower() for row in rows if row[2].startswith(_GROUPS)}
    return {
        name: value
        for name, value in settings.items()
        if (name in names or "." in name) and _is_allowed(name)
    }


def _is_allowed(name: str) -> bool:
    """Whether a setting may be kept: primacy does not reserve it, and it names no code to run."""
    is_name = re.fullmatch(r"[a-z_][\w.$]*", name)
    return bool(is_name) and not RESERVED.fullmatch(name) and not re.fullmatch(RUNS_CODE, name)


def configuration_file(pgdata: Path) -> Path | None:
    """Find the file with which the data was last started. Debian keeps it below /etc."""
    places = [pgdata / "postgresql.conf"]
    with suppress(OSError):
        started = (pgdata / "postmaster.opts").read_text(errors="replace")
        places[:0] = map(Path, re.findall(r'config[_-]file=([^"]+)"', started))
    return next((path for path in places if path.is_file()), None)


def read_configuration(path: Path) -> dict[str, str]:
    """Return the last value of each setting in a file and those that it includes."""
    return dict(_assignments(path, INCLUDES_DEPTH_MAX))


def _assignments(path: Path, depth: int) -> Iterator[tuple[str, str]]:
    if not depth or not path.is_file():
        return
    for line in filter(None, map(_LINE.match, path.read_text(errors="replace").split("\n"))):
        name, value = line[1].lower(), line[3] or _unescaped(line[2])
        if name == "include_dir":
            for included in sorted((path.parent / value).glob("[!.]*.conf")):
                yield from _assignments(included, depth - 1)
        elif name in ("include", "include_if_exists"):
            yield from _assignments(path.parent / value, depth - 1)
        else:
            yield name, value


def _unescaped(text: str) -> str:
    """Decode a quoted value, with its octal escapes, backslash escapes and doubled quotes."""

    def replacement(escape: re.Match[str]) -> str:
        if escape[1]:
            return chr(int(escape[1], 8))
        return _ESCAPES.get(escape[2], escape[2]) if escape[2] else "'"

    return re.sub(r"\\([0-7]{1,3})|\\(.)|''", replacement, text)
