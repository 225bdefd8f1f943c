"""Simulate a slower disk: with `--sync-us N`, each sync takes at least N microseconds.

At 140 us per sync, plain SQLite commits 7,000 times a second and the CPU is the limit. Most server
disks take 300 to 2,000 us. `slow_disk.c` is preloaded into every process of the benchmark, so both
sides of each ratio see the same delay.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

VARIABLE = "PRIMACY_SYNC_US"
SOURCE = Path(__file__).with_suffix(".c")


def run_again(sync_us: int) -> None:
    """Re-execute this process with the delay, unless it already has it. Requires `cc`."""
    if not sync_us or os.environ.get(VARIABLE) == str(sync_us):
        return
    library = Path(tempfile.gettempdir()) / f"primacy-slow-disk-{os.getuid()}.so"
    made = library.with_suffix(f".{os.getpid()}")
    try:
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", made, SOURCE, "-ldl"], check=True)
    except FileNotFoundError:
        sys.exit("--sync-us needs a C compiler: install gcc, or leave it out.")
    made.replace(library)
    settings = {VARIABLE: str(sync_us), "LD_PRELOAD": str(library)}
    os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, **settings})
