"""Run system programs such as ip, nft, mount and systemctl, with a time limit."""

import subprocess
from collections.abc import Sequence

from primacy.errors import Unavailable

SEARCH_PATH = "/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin"
WITHIN_S = 20.0


def run(argv: Sequence[str], *, given: str = "", within_s: float = WITHIN_S) -> str:
    """Run a program with `given` as its input, and return its output.

    Blocks, and raises `Unavailable` with the program's error message if it fails.
    """
    try:
        done = tried(argv, given=given, within_s=within_s)
    except subprocess.TimeoutExpired as error:
        raise Unavailable(
            f"{' '.join(argv)} did not finish in {within_s:.0f} s", hint="Retry."
        ) from error
    if done.returncode != 0:
        raise Unavailable(
            f"{' '.join(argv)}: {done.stderr.strip()}",
            hint="This command needs root.",
        )
    return done.stdout


def tried(
    argv: Sequence[str], *, given: str = "", within_s: float = WITHIN_S
) -> subprocess.CompletedProcess[str]:
    """Run a program and return its result, whatever its exit code."""
    return subprocess.run(
        argv,
        input=given,
        env={"PATH": SEARCH_PATH},
        capture_output=True,
        text=True,
        timeout=within_s,
        check=False,
    )
