"""A node's durable replication state, kept in one small file.

The file is replaced atomically and is on disk when `save` returns. A crash during `save` leaves
either the old state or the new one.
"""

from collections.abc import Callable
from pathlib import Path

import msgspec

from primacy.engines.api import Branch
from primacy.errors import Corrupt
from primacy.model import ORIGIN, Epoch, Position
from primacy.runtime import checked_json
from primacy.runtime.features import check_version
from primacy.runtime.files import PRIVATE, replace_file

NOTE_NAME = "replication.json"
FORMAT = 1


class NodeState(msgspec.Struct, frozen=True, kw_only=True):
    """The replication state that the server itself does not keep."""

    format: int = FORMAT
    incarnation: str = ""
    """The data that this state describes. Only `sealed_epoch` and `starts` survive a change."""
    sealed_epoch: Epoch = Epoch(0)
    """Primaries of lower epochs are refused."""
    following_epoch: Epoch = Epoch(0)
    led_epoch: Epoch = Epoch(0)
    """The last epoch that this node began itself; 0 once it follows another primary."""
    led_from: int = 0
    """The sequence of the row of `led_epoch`, or 0 until the row is known to be written."""
    is_cut: bool = False
    """Whether the log was truncated since this node was primary."""
    is_torn: bool = False
    """Whether a rewind began and did not finish, so that the data must be cloned again."""
    published: Position = ORIGIN
    """The last position that the node published. It neither seals nor acknowledges below it."""
    row: Branch | None = None
    """The newest epoch row seen in the tables. The log before it need not be read."""
    unfit: str = ""
    """Why the log cannot be applied to this data, or empty. A clone or a rewind repairs it."""
    mismatch: str = ""
    """While `unfit`: the record that does not match the rows, if that is the cause."""
    overruled_epoch: Epoch = Epoch(0)
    """Records up to this epoch are applied despite a mismatch, as their author's data was wrong."""
    is_written_on: bool = False
    """Whether errant transactions were seen on this replica."""
    starts: int = 0
    """The number of times that a server was started on this node."""


class NodeStateFile:
    """Loads and saves the `NodeState`. Only one task may write it."""

    def __init__(self, folder: Path, on_damage: Callable[[str], None] | None = None) -> None:
        """With `on_damage`, a damaged file is reported there and counts as empty.

        Starting from an empty state is safe, because the store knows the node's seal. The report
        also has the data marked as damaged, so the node is not preferred until it is copied again.
        """
        self.on_damage = on_damage
        self._path = folder / NOTE_NAME
        self._notes: NodeState | None = None

    @property
    def notes(self) -> NodeState:
        """The last saved state, read from disk once. Raises `Corrupt` if the file is invalid."""
        if self._notes is None:
            notes = self._read()
            check_version(self._path, notes.format, FORMAT)
            self._notes = notes
        return self._notes

    def save(self, notes: NodeState) -> None:
        """Save the state if it has changed. Blocks for two fsyncs."""
        if notes == self.notes:
            return
        replace_durably(self._path, checked_json.encode(notes))
        self._notes = notes

    def bind(self, incarnation: str, *, current_position: Position = ORIGIN) -> None:
        """Reset the state if the data has a new incarnation, keeping `sealed_epoch` and `starts`.

        `current_position` is where the new data's log ends, and becomes the published position.
        """
        if self.notes.incarnation != incarnation:
            self.save(
                NodeState(
                    incarnation=incarnation,
                    sealed_epoch=self.notes.sealed_epoch,
                    published=current_position,
                    starts=self.notes.starts,
                )
            )

    def _read(self) -> NodeState:
        try:
            return checked_json.decode(self._path.read_bytes(), NodeState)
        except FileNotFoundError:
            return NodeState()
        except msgspec.DecodeError as error:
            what = f"{self._path} cannot be read: {error}"
            if self.on_damage is None:
                hint = "Start the node's agent, which repairs the file."
                raise Corrupt(what, hint=hint) from error
            self.on_damage(what)
            return NodeState()


def replace_durably(path: Path, content: bytes, *, mode: int = PRIVATE) -> None:
    """Like `replace_file`, but create the parent directory if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, [content], mode=mode)
