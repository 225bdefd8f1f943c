"""Reads the file with the credentials of an archive's storage."""

import re
from collections.abc import Mapping
from pathlib import Path

from primacy.errors import Rejected
from primacy.textfile import read_text

_KEY_FILE = re.compile(r"(google_)?(service_account(_path)?|application_credentials)")
"""The names of the settings that give the path of a Google key file."""
_ASSIGNMENT = re.compile(
    r"""(?:export\s+)?([A-Za-z_][A-Za-z0-9_]*)\s*=\s*(["']?)(.*?)\2(?:\s+#.*)?"""
)
"""A line such as `export NAME="value"  # comment`. The groups are name, quote and value."""


def read_credentials(path: Path) -> dict[str, str]:
    """Read a file of NAME=VALUE lines. Names are put in lower case, and empty values left out."""
    credentials: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, read_text(path).splitlines()), 1):
        if found := _ASSIGNMENT.fullmatch(line):
            credentials |= {found[1].lower(): found[3]} if found[3] else {}
        elif line and not line.startswith("#"):
            raise Rejected(
                f"line {number} of {path} is not NAME=VALUE",
                hint="Write lines such as AWS_ACCESS_KEY_ID=...",
            )
    if not credentials:
        raise Rejected(
            f"{path} contains no credentials", hint="Write lines such as AWS_ACCESS_KEY_ID=..."
        )
    return credentials


def key_files(credentials: Mapping[str, str]) -> dict[str, str]:
    """Return the settings whose values are paths of further files, as Google's key file is."""
    return {name: value for name, value in credentials.items() if _KEY_FILE.fullmatch(name)}


def resolved_credentials(path: Path) -> dict[str, str]:
    """Read the file. A key file with a relative path is looked for beside it first."""
    credentials = read_credentials(path)
    beside = {name: path.parent / value for name, value in key_files(credentials).items()}
    return credentials | {name: str(file) for name, file in beside.items() if file.is_file()}
