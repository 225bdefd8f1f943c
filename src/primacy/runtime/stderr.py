"""Write log lines to standard error without disrupting the caller. Standard library only."""

import select
import sys

STDERR = 2


def tell(line: str) -> None:
    """Left out where nobody takes it: a disk that is full, a reader that is gone or stands still
    (a journal on a disk that hangs). A leader that waited for it would lose its lease."""
    poll = select.poll()
    poll.register(STDERR, select.POLLOUT)
    if not poll.poll(0):
        return
    try:
        sys.stderr.write(line + "\n")
        sys.stderr.flush()
    except OSError:
        return
