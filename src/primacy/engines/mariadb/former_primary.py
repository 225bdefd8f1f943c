"""Reads a stopped former primary's position from its logs, which end in its own epoch.

An election needs that position, but starting the server would either truncate the log or commit
unacknowledged transactions.
"""

from collections.abc import Awaitable, Callable

from primacy.engines.node_state import NodeState
from primacy.errors import Unavailable
from primacy.model import Position


async def position_in_files(
    notes: NodeState, log_end: Callable[[], Awaitable[tuple[int, str]]]
) -> tuple[Position, str] | None:
    """Return the position and its GTIDs, or None unless the log has an epoch that the node led.

    In the node's durable `notes`, `led_epoch` is that epoch and `led_from` its first sequence, or 0
    if there is none. `is_cut` says that a start may have truncated the log since, which can remove
    the whole epoch. `log_end` reads the last sequence and the GTIDs from the files.
    """
    if not (notes.led_epoch and notes.led_from):
        return None
    end, text = await log_end()
    if end >= notes.led_from:
        return Position(notes.led_epoch, end), text
    if notes.is_cut:
        return None
    raise Unavailable(
        f"the log ends at {end}, before its epoch {notes.led_epoch} began at {notes.led_from}",
        hint="Binary logs are missing. Clone this node.",
    )
