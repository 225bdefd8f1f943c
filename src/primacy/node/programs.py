"""Captures the output of installed programs for `primacy report` and the checks of a host."""

import shutil
import subprocess

from primacy.engines.process import SEARCH_PATH, program_path
from primacy.engines.programs import Owner, run_briefly

OUTPUT_CHARS_MAX = 1 << 19
DOES_NOT_RUN = "it does not run"


def output_of(program: str, *arguments: str, owner: Owner = None) -> str:
    """A program's output, or why there is none."""
    path = shutil.which(program, path=SEARCH_PATH)
    if path is None:
        return f"{program} is not installed\n"
    try:
        done = run_briefly([path, *arguments], owner=owner)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{program}: {error}\n"
    return (done.stdout + done.stderr)[-OUTPUT_CHARS_MAX:]


def start_problem(program: str, owner: Owner) -> str:
    """Explain why an installed program does not run, as when it lacks a library, or return ""."""
    try:
        done = run_briefly([program_path(program), "--version"], owner=owner)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{DOES_NOT_RUN}: {error}"
    reason = done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"
    return f"{DOES_NOT_RUN}: {reason}" if done.returncode else ""
