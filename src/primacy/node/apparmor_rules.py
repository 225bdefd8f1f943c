"""Adds a node's directory to the AppArmor profile of its server, and removes it again.

Only the profile's local file is changed. The profile keeps its mode, and one that is not loaded
stays unloaded.
"""

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from primacy.engines.process import program_path
from primacy.engines.programs import run_briefly
from primacy.errors import Rejected, Unavailable
from primacy.runtime import apparmor
from primacy.runtime.apparmor import Profile
from primacy.runtime.files import replace_file


@dataclass(frozen=True, slots=True)
class RuleChange:
    local_file: Path
    text: str
    profile: Profile | None
    """The loaded profile that includes the file."""


def plan_rules(
    program: str, service: str, state_dir: Path, warn: Callable[[str], None]
) -> list[RuleChange]:
    """Return the change that admits the directory, if a loaded profile confines the program."""
    profile = _loaded_profile(program)
    if profile is None:
        return []
    if profile.local_file is None:
        warn(
            f"the AppArmor profile {profile.file} includes no local file. Make sure that it has"
            f" these rules: {' '.join(profile.rules(state_dir))}"
        )
        return []
    text = apparmor.with_rules(_read(profile.local_file), service, profile.rules(state_dir))
    return [RuleChange(profile.local_file, text, profile)]


def plan_removal(program: str, service: str) -> list[RuleChange]:
    """Find the node's rules in all local files, since its server may have changed or be gone."""
    profile = _loaded_profile(program)
    changes = []
    for path in sorted(apparmor.POLICY_DIR.glob("local/*")):
        before = _read(path) if os.access(path, os.R_OK) else ""
        if (text := apparmor.with_rules(before, service, [])) != before:
            changes.append(RuleChange(path, text, profile))
    return changes


def change_rules(change: RuleChange) -> None:
    """Write the file and reload the profile. If that fails, the file gets its old text back."""
    before = _read(change.local_file)
    _write(change.local_file, change.text)
    if change.profile is not None and (reason := _reload(change.profile)):
        _write(change.local_file, before)
        raise Unavailable(
            f"the AppArmor profile {change.profile.file} cannot be reloaded: {reason}",
            hint="Correct this, and run the command again.",
        )


def _reload(profile: Profile) -> str:
    """Return the reason for a failure, or an empty string."""
    options = ["--replace", "--skip-read-cache"]
    if profile.mode == "complain":
        options.append("--Complain")
    try:
        done = run_briefly(
            [program_path("apparmor_parser"), *options, str(profile.file)], owner=None
        )
    except (OSError, Rejected, subprocess.TimeoutExpired) as error:
        return str(error)
    return f"apparmor_parser failed: {done.stderr.strip()}" if done.returncode else ""


def _loaded_profile(program: str) -> Profile | None:
    """Return the program's profile if the kernel has loaded it, which gives it a mode."""
    profile = apparmor.profile_of(program) if program else None
    return profile if profile is not None and profile.mode else None


def _read(path: Path) -> str:
    return os.fsdecode(path.read_bytes()) if path.is_file() else ""


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    replace_file(path.resolve(), [os.fsencode(text)], mode=0o644)
