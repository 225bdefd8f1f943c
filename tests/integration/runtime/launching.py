"""A running launcher."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import primacy

SOURCES = Path(primacy.__file__).parents[1]
WITHIN_S = 20.0


@contextmanager
def launcher(path: Path) -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen(
        [sys.executable, "-S", "-P", "-m", "primacy.runtime.launcher", str(path)],
        env={"PYTHONPATH": str(SOURCES)},
        stderr=subprocess.PIPE,
    )
    try:
        assert process.stderr is not None
        assert process.stderr.readline().startswith(b"launcher ready at ")
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=WITHIN_S)
