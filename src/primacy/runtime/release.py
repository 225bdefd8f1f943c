"""Which release of primacy is installed, and which one a process that outlives the agent runs.

Such a process has a note beside its other run-time files.
The launcher imports this module, so it uses only the standard library.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from primacy.runtime.files import new_file

RELEASE = "0.8.0"
"""The release of this process. It equals the version in `pyproject.toml`."""

NOTE_SUFFIX = ".release"


def installed_release() -> str:
    """Return the release that a new process would run, or "" for one that does not tell."""
    try:
        match = re.search(r'^RELEASE = "(.+)"', Path(__file__).read_text(), re.MULTILINE)
    except OSError:
        return ""
    return match[1] if match else ""


def note_release(beside: Path, release: str = RELEASE) -> None:
    """Record the release of the process that `beside` belongs to. A full disk is ignored."""
    path = beside.with_suffix(NOTE_SUFFIX)
    with suppress(OSError), os.fdopen(new_file(path, mode=0o644), "w") as file:
        file.write(release)


def noted_release(beside: Path) -> str:
    """Return what `note_release` recorded, or "" if the note cannot be read."""
    try:
        return beside.with_suffix(NOTE_SUFFIX).read_text()
    except OSError, ValueError:
        return ""
