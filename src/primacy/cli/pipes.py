"""Standard output and standard error whose reader may leave early, as `head` does.

A command ends quietly when its standard output is closed. When standard error is closed, its
messages are dropped, and it carries on to its own exit code. SIGPIPE cannot do this, because it
would also end the process when a socket is closed.
"""

import io
import os
import sys
from collections.abc import Buffer
from typing import Any, TextIO


class OutputClosed(OSError):
    """Nothing reads standard output any more.

    This is not a `BrokenPipeError`, so that it can be told from the failure of a socket.
    """


class _Output(io.FileIO):
    def write(self, data: Buffer, /) -> int:
        try:
            return super().write(data)
        except (BrokenPipeError, ConnectionResetError) as error:
            raise OutputClosed("standard output is closed") from error


class _Messages(io.FileIO):
    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError, ConnectionResetError:
            return len(data)


def guard_streams() -> None:
    """Replace both streams, so that the output of libraries is covered too."""
    sys.stdout = _reopened(sys.stdout, _Output)
    sys.stderr = _reopened(sys.stderr, _Messages)


def _reopened(stream: TextIO, kind: type[io.FileIO]) -> TextIO:
    if not isinstance(stream, io.TextIOWrapper) or stream.isatty():
        return stream
    stream.flush()
    file = kind(stream.fileno(), "w", closefd=False)
    file.name = stream.name
    is_unbuffered = isinstance(stream.buffer, io.RawIOBase)
    return io.TextIOWrapper(
        file if is_unbuffered else io.BufferedWriter(file),
        encoding=stream.encoding,
        errors=stream.errors,
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )


def flush_output() -> None:
    """Write what is still buffered. If that fails, raise `OSError` and discard the rest.

    The interpreter would otherwise try again at exit, print the error and change the exit code.
    """
    if sys.stdout is None or sys.stdout.closed:
        return
    try:
        sys.stdout.flush()
    except OSError:
        with open(os.devnull, "wb") as nowhere:  # noqa: PTH123 - pathlib is slow to import.
            os.dup2(nowhere.fileno(), sys.stdout.fileno())
        raise
