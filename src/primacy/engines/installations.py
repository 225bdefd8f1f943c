"""The server programs that upgrades have chosen on this host, and their versions.

After an upgrade of the database, the configuration file may still name the old programs. This
record lets the node start the right ones anyway. A *series* is a major version, such as `16` or
`10.11`.

The choice is kept in STATE_DIR/programs.json, for each major version. Only the agent writes it.
"""

import re
import shutil
import subprocess
from functools import lru_cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from primacy.engines.process import SEARCH_PATH
from primacy.engines.programs import Owner, run_briefly
from primacy.errors import Corrupt, Rejected
from primacy.replication.upgrade import series_name
from primacy.runtime.features import check_version
from primacy.runtime.files import replace_file

FILE_NAME = "programs.json"
FORMAT = 1
PATH_CHARS_MAX = 1000

_UNSAFE = re.compile(r"""[\x00-\x1f\x7f"$`\\]""")
"""pg_upgrade and mariadb-upgrade pass paths through a shell."""


class LastStart(msgspec.Struct, frozen=True):
    """The major version that last opened a copy of the data, and the server then configured."""

    incarnation: str
    configured: str
    series: str


class Installations(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `programs.json`."""

    format: int = FORMAT
    configured: str = ""
    """What the configuration file named when this was written."""
    directories: dict[str, str] = {}
    """The directory of the programs, by major version."""
    current: str = ""
    """The major version to run, for an engine whose data does not record it.

    If this is empty, the configured programs are used.
    """
    is_step_due: bool = False
    """The engine's upgrade step must run at the next start."""
    last_start: LastStart | None = None

    def directory(self, series: str, configured: str, server: str, owner: Owner = None) -> str:
        """Return the chosen directory for a major version, or "" to use the configured programs.

        `configured` is what the configuration file names now, and `server` is the server program
        there. If the file has been changed since the choice, and names that version, it takes
        precedence.
        """
        chosen = self.directories.get(series, "")
        is_changed = chosen and configured != self.configured
        return (
            "" if is_changed and series_name(program_version(server, owner)) == series else chosen
        )

    def adding(self, configured: str, directories: dict[str, str]) -> Installations:
        """Return a copy that has these directories too, and records what is configured now."""
        return replace(self, configured=configured, directories=self.directories | directories)


def read_installations(state_dir: Path) -> Installations:
    path = state_dir / FILE_NAME
    try:
        installations = msgspec.json.decode(path.read_bytes(), type=Installations)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return Installations()
    except (msgspec.DecodeError, UnicodeError) as error:
        hint = "Remove it, and name the programs of the data's version in the configuration."
        raise Corrupt(f"{path} cannot be read: {error}", hint=hint) from error
    check_version(path, installations.format, FORMAT)
    return installations


def write_installations(state_dir: Path, installations: Installations) -> None:
    if installations != read_installations(state_dir):
        replace_file(state_dir / FILE_NAME, [msgspec.json.encode(installations)], mode=0o644)


def real_directory(program: str) -> str:
    return str(Path(program).resolve().parent)


def program_version(program: str | Path, owner: Owner = None) -> str:
    """Return the version that a server program prints, or an empty string. Blocks once per file."""
    if (path := shutil.which(program, path=SEARCH_PATH)) is None:
        return ""
    try:
        info = Path(path).stat()
        identity = (info.st_ino, info.st_mtime_ns, info.st_size)
        return _printed_version(str(Path(path).absolute()), owner, identity)
    except OSError, subprocess.SubprocessError:
        return ""


@lru_cache(maxsize=32)
def _printed_version(program: str, owner: Owner, _identity: tuple[int, ...]) -> str:
    """`_identity` is only a part of the cache's key, so that a replaced file is run again."""
    done = run_briefly([program, "--version"], owner=owner)
    done.check_returncode()
    # The output is like `postgres (PostgreSQL) 15.4` or `mariadbd  Ver 10.11.9-MariaDB for ...`.
    return short_version(re.split(r" Ver |\(PostgreSQL\) ", done.stdout)[-1])


def short_version(text: str) -> str:
    """Return 15.4 for `15.4 (Debian)`, 10.11.9 for `10.11.9-MariaDB`, and 19.0 for `19beta1`."""
    match = re.match(r"\d+(\.\d+)*", text)
    # The group is missing if the version has only one part.
    return "" if match is None else match[0] + ("" if match[1] else ".0")


def check_path(bin_dir: str) -> None:
    """Raise `Rejected` unless the text can name a directory of programs on any host."""
    if not bin_dir.startswith("/") or len(bin_dir) > PATH_CHARS_MAX or _UNSAFE.search(bin_dir):
        raise Rejected(
            f"{bin_dir[:200]!r} cannot be used",
            hint=f"Give an absolute path of at most {PATH_CHARS_MAX} characters, without quotes,"
            " backslashes or $.",
        )
