"""Checks of the installed server program: its version, and what it accepts and may access.

The functions run the program briefly without starting a server. They block.
"""

import os
import re
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from primacy.engines.mariadb.config_file import operator_options, option_lines
from primacy.engines.process import program_path
from primacy.engines.programs import Owner, run_briefly
from primacy.errors import Rejected, Unavailable
from primacy.runtime import apparmor

Version = tuple[int, int, int]

FIRST_SAFE: Mapping[tuple[int, int], int] = {(10, 11): 9, (11, 4): 3}
"""By long-term series, the first release in which `--init-rpl-role=SLAVE` truncates the log."""
ALL_SAFE_FROM = (11, 6, 1)
"""From this version on, every release does that."""
_OPTION_ERROR = re.compile(
    r"\[ERROR\] (?!.*Aborting)(?:\[\S+\] )*(?:Buffered error: )?(?:\S+: )?(.*)"
    r"|(option '.*(?:wasn't|not) recognized)"
)
"""Matches either an error without its prefixes, as in `[ERROR] mariadbd: unknown variable 'x=1'`,
or the warning about a value that was not recognised."""


def server_version(program: str, owner: Owner = None) -> Version | None:
    """Return the version that the program prints, or None if it prints none."""
    return parse_version(_run(program, "--version", owner=owner).stdout.partition(" Ver ")[2])


def parse_version(text: str) -> Version | None:
    """Parse the beginning of a version such as `10.11.19-MariaDB`."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)", text)
    return (int(match[1]), int(match[2]), int(match[3])) if match else None


def version_problem(version: Version | None) -> str:
    """Explain why the guarantees do not hold on this MariaDB version. Empty if they do."""
    if version is None or version >= ALL_SAFE_FROM:
        return ""
    if version[0] in (8, 9):  # MariaDB has skipped these numbers.
        return "this is MySQL's program. Install MariaDB, or use the engine mysql"
    first_safe_patch = FIRST_SAFE.get(version[:2])
    if first_safe_patch is not None and version[2] >= first_safe_patch:
        return ""
    advised = "10.11.9" if version < (11, 0, 0) else "11.4.3" if version < (11, 5, 0) else "11.8"
    return (
        f"MariaDB {'.'.join(map(str, version))} is not supported: a crashed primary may keep"
        f" transactions that no replica acknowledged. Upgrade to {advised} or later; on a running"
        " cluster, install the packages and run `primacy upgrade`"
    )


def rejected_options(
    program: str, variables: Mapping[str, str], check_arguments: Sequence[str], owner: Owner = None
) -> list[str]:
    """Return the server's complaints about the names and values of `variables`.

    `check_arguments` make the program read its options and exit.
    """
    if not variables:
        return []
    with tempfile.TemporaryDirectory(prefix="primacy-options-") as folder:
        file = Path(folder) / "server.cnf"
        # The default of a packaged MySQL is a folder that may be missing.
        file.write_text("[server]\nsecure_file_priv=\n" + option_lines(operator_options(variables)))
        if owner is not None:
            os.chown(file, *owner)
            os.chown(folder, *owner)
        options = (f"--defaults-file={file}", f"--datadir={folder}", *check_arguments)
        result = _run(program, *options, owner=owner)
    complaints = _OPTION_ERROR.findall(result.stderr)
    # A warning always counts, and an error only if the program has failed.
    return [error or warning for error, warning in complaints if warning or result.returncode]


def check_access(program: str, directory: Path, owner: Owner, *, advised: Path) -> None:
    """Raise `Rejected` if AppArmor keeps the server from reading a file in `directory`.

    The message gives the rules for `advised`, which is that directory or one above it.
    """
    profile = apparmor.profile_of(program_path(program))
    if profile is None:
        return
    with tempfile.NamedTemporaryFile(suffix=".cnf", dir=directory.resolve()) as file:
        if owner is not None:
            os.fchown(file.fileno(), *owner)
        if _run("cat", file.name, owner=owner).returncode != 0:
            return  # The file modes are in the way, which is reported elsewhere.
        result = _run(program, f"--defaults-file={file.name}", "--print-defaults", owner=owner)
    if result.returncode != 0:
        rules = "".join(f"\n  {rule}" for rule in profile.rules(advised))
        raise Rejected(
            f"the AppArmor profile {profile.name} keeps the server out of {advised}",
            hint=f"Use a directory below /var/tmp, or add these lines to"
            f" {profile.local_file or profile.file} and run `apparmor_parser -r {profile.file}`"
            f" as root:{rules}",
        )


def _run(program: str, *arguments: str, owner: Owner) -> subprocess.CompletedProcess[str]:
    try:
        return run_briefly([program_path(program), *arguments], owner=owner)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Unavailable(
            f"cannot run {program}: {error}", hint="Check the server's installation."
        ) from error
