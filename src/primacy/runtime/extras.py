"""The command that installs the packages of one of primacy's extras."""

import shlex
import shutil
import sys
lazy from importlib import metadata
lazy from importlib.util import find_spec


def install_command(*arguments: str) -> str:
    """Return the command that installs into this environment. One that uv has made has no pip."""
    if find_spec("pip") is None and shutil.which("uv"):
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *arguments])
    return shlex.join([sys.executable, "-m", "pip", "install", *arguments])


def install_hint(extra: str) -> str:
    """Return an error's hint with the command that installs the packages of `extra`.

    It names those packages themselves, because primacy is on no package index, where its name could
    be anyone's. For a feature that has no extra, it names the packages that every installation
    needs.
    """
    try:
        # A requirement looks like `NAME>=1.0; extra == 'postgres'`.
        requirements = [each.partition(";") for each in metadata.requires("primacy") or ()]
    except metadata.PackageNotFoundError:
        requirements = []
    marker = f"extra == '{extra}'"
    wanted = [name.strip() for name, _, when in requirements if marker in when.replace('"', "'")]
    wanted = wanted or [name for name, _, when in requirements if "extra" not in when]
    if not wanted:
        return "Install primacy again, as docs/manual/installing.md describes."
    return f"Run: {install_command(*wanted)}"
