"""Ownership and atomic replacement of a node's data directory, for all engines.

The *mark* is the file `primacy.json`, which names the cluster, the node and the incarnation. A
directory without a matching mark is FOREIGN and is never modified. A new directory is built by the
caller in `incoming`; `adopt` syncs it, and then renames `data` to `old-data` and `incoming` to
`data`. After a crash between the renames, `restore_old` puts the old one back.
"""

import secrets
import shutil
from pathlib import Path

import msgspec

from primacy.engines.api import ServerState
from primacy.engines.layout import Layout
from primacy.errors import Conflict, Rejected
from primacy.model import Incarnation
from primacy.runtime.files import free_bytes, replace_file, sync_directory, sync_tree

MARK_NAME = "primacy.json"
MARK_FORMAT = 1
MARK_MODE = 0o644

FULL_BYTES = 8 << 20
"""With less free space than this, the server's next write may block indefinitely."""
FREE_AGAIN_BYTES = 3 * FULL_BYTES
"""The additional free space needed before a full disk stops counting as full."""


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """The ownership file of a data directory. Fields that engines add must have defaults."""

    format: int = MARK_FORMAT
    engine: str = "mariadb"
    """Early releases did not write this field."""
    cluster: str
    node: str
    incarnation: Incarnation


def new_incarnation() -> Incarnation:
    return Incarnation(secrets.token_hex(16))


class DataDirectory[M: Mark]:
    """The data directory of one node. Its methods block, so call them in a thread.

    `marks` is the engine's class of `Mark`. `layout` has the paths of the three directories.
    """

    def __init__(
        self, layout: Layout, *, cluster: str, node: str, engine: str, marks: type[M]
    ) -> None:
        self.cluster = cluster
        self.node = node
        self.engine = engine
        self._layout = layout
        self._marks = marks
        self._mark: M | None = None
        self._is_full = False

    def state(self) -> tuple[ServerState, str]:
        """Return ABSENT, FOREIGN or STOPPED, and the reason.

        STOPPED means that the directory holds this node's data. Whether a server runs is not
        checked.
        """
        data = self._layout.data
        if not data.exists() or (data.is_dir() and not any(data.iterdir())):
            return ServerState.ABSENT, "no data directory yet"
        mark = self.mark()
        if mark is None:
            return ServerState.FOREIGN, f"{data} has data and no mark of primacy"
        if mark.format != MARK_FORMAT:
            return (
                ServerState.FOREIGN,
                f"{data} has format version {mark.format}, from a later release",
            )
        if (mark.cluster, mark.node) != (self.cluster, self.node):
            owner = f"node {mark.node} of cluster {mark.cluster}"
            return ServerState.FOREIGN, f"{data} belongs to {owner}"
        if mark.engine != self.engine:
            return ServerState.FOREIGN, f"{data} belongs to the engine {mark.engine}"
        return ServerState.STOPPED, ""

    def is_full(self, *, full_bytes: int = FULL_BYTES) -> bool:
        """Return whether the space available to the server is nearly used up, with hysteresis."""
        needed_bytes = full_bytes + (FREE_AGAIN_BYTES if self._is_full else 0)
        places = (self._layout.root, self._layout.data)
        self._is_full = any(_lacks_space(each, needed_bytes) for each in places)
        return self._is_full

    def mark(self) -> M | None:
        """Return the ownership mark, or None if it is missing or unreadable."""
        if self._mark is None:
            self._mark = _read_mark(self._layout, self._marks)
        return self._mark

    def replace_mark(self, mark: M) -> None:
        """Durably replace the mark of the current data directory."""
        self._write_mark(self._layout.data, mark)
        self._mark = mark

    def clear_incoming(self) -> Path:
        """Create an empty `incoming` directory and return its path."""
        incoming = self._layout.incoming
        if incoming.exists():
            shutil.rmtree(incoming)
        incoming.mkdir(mode=0o700, parents=True)
        return incoming

    def adopt(self, mark: M) -> None:
        """Make `incoming` the data directory, with this mark, and set the previous one aside.

        Raises `Rejected` without changing anything if the previous one is FOREIGN.
        """
        layout = self._layout
        has_data = self.state()[0] is not ServerState.ABSENT
        if has_data:
            self.check_is(ServerState.STOPPED)
        self._write_mark(layout.incoming, mark)
        self.hand_over(layout.incoming)
        sync_tree(layout.incoming)
        if has_data:
            if layout.old_data.exists():
                shutil.rmtree(layout.old_data)
            layout.data.rename(layout.old_data)
            sync_directory(layout.root)
        elif layout.data.exists():
            layout.data.rmdir()
        layout.incoming.rename(layout.data)
        sync_directory(layout.root)
        self._mark = None

    def hand_over(self, incoming: Path) -> None:
        """Hook for engines: give `incoming` to the server's user before it is renamed."""

    def restore_old(self) -> None:
        """Put the old data back after a crash between the two renames of `adopt`."""
        layout = self._layout
        if layout.old_data.exists() and not layout.data.exists():
            layout.old_data.rename(layout.data)
            sync_directory(layout.root)
            self._mark = None

    @property
    def has_old_data(self) -> bool:
        return self._layout.old_data.exists()

    def forget_old(self) -> None:
        """Delete the old data, unless it is the only copy and `restore_old` still needs it."""
        if self._layout.old_data.exists() and self._layout.data.exists():
            shutil.rmtree(self._layout.old_data)

    def check_is(self, wanted: ServerState) -> None:
        """Raise `Rejected` if the data is FOREIGN, or `Conflict` if its state is not `wanted`."""
        state, reason = self.state()
        if state is ServerState.FOREIGN:
            raise Rejected(reason, hint="primacy will not modify it. Move it or change state_dir.")
        if state is not wanted:
            raise Conflict(
                f"{self._layout.data} is {state.name}, not {wanted.name}", hint="Observe again."
            )

    def _write_mark(self, folder: Path, mark: M) -> None:
        replace_file(folder / MARK_NAME, [msgspec.json.encode(mark)], mode=MARK_MODE)


def has_lost_its_mark(layout: Layout) -> bool:
    """Return whether a node that has had data before now has data without a readable mark."""
    # `notes` has the agent's saved state, which exists only if the node has had data.
    if not (any(layout.notes.glob("*")) and any(layout.data.glob("*"))):
        return False
    return _read_mark(layout, Mark) is None


def _read_mark[M: Mark](layout: Layout, marks: type[M]) -> M | None:
    try:
        return msgspec.json.decode((layout.data / MARK_NAME).read_bytes(), type=marks)
    except OSError, msgspec.DecodeError, UnicodeError:
        return None


def _lacks_space(place: Path, needed_bytes: int) -> bool:
    """Return whether too little space is free. A disk that cannot be queried counts as full."""
    try:
        return free_bytes(place) < needed_bytes
    except FileNotFoundError:
        return False  # Not created yet, or being replaced by a clone.
    except OSError:
        return True
