"""The messages that sites exchange, and the requests that a link sends to its own site.

`docs/contributors/protocols/merge.md` describes the encoding. Table and column names are
case-folded, except where an operation introduces a name.

The classes form three groups:

- A `Message` carries *operations* on rows and on the schema from one site to the others. An update
  may have an *edit* for a column, which says how to merge it (see `rows.py`).
- A `Request` asks the site's own writer to do something, and gets a `Reply` (see `requests.py`).
- A `ConflictRecord` is stored for the operator.

A *stamp* is a write's logical time, an *origin* is the number under which a site writes, and its
*positions* are the latest stamp that it has from each origin. Each insert creates an *instance* of
its row. A *withheld* row is kept out of its table because it breaks a constraint.
"""

from typing import Literal

import msgspec

from primacy.engines.sqlite.storage.images import Cell
from primacy.errors import Rejected

Key = tuple[Cell, ...]
Values = dict[str, Cell]
Reason = Literal["gap", "fork", "skew", "callback", "schema", "conflict"]


class MergeStopped(Rejected):
    """Messages cannot be merged until the cause is removed. None of them was applied."""

    def __init__(self, reason: Reason, what: str, *, hint: str) -> None:
        super().__init__(what, hint=hint)
        self.reason = reason


class NotRestorable(Rejected):
    """A withheld row still cannot be stored. Nothing was changed."""


def not_linked() -> Rejected:
    return Rejected(
        "this cluster is not a linked site",
        hint="Link it with `primacy link add`, or name a site's configuration with --config.",
    )


class Packed(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """Encoded as an array, without trailing defaults."""


class Assign(Packed, tag=0):
    """Replaces the versions of a column that the writer had seen."""

    rule: str = ""
    offsets: dict[int, int] = {}
    """For a former counter: the total that the writer had seen in each instance of the row."""


class Increment(Packed, tag=1):
    """Adds to a counter in the instance that was inserted with the stamp `instance`."""

    instance: int
    amount: int


class EditSet(Packed, tag=2):
    """Adds elements to a column under the rule `set`, and removes others."""

    added: list[str]
    removed: list[str]


Edit = Assign | Increment | EditSet


class InsertRow(Packed, tag=0):
    table: str
    key: Key
    values: Values
    rules: dict[str, str] = {}
    is_pinned: bool = False
    """It carries a withheld row over into a rebuilt table."""


class UpdateRow(Packed, tag=1):
    table: str
    key: Key
    values: Values
    edits: dict[str, Edit] = {}
    """A column without an edit is assigned under last writer wins."""


class DeleteRow(Packed, tag=2):
    table: str
    key: Key


class CreateTable(Packed, tag=3):
    table: str
    sql: str


class AddColumn(Packed, tag=4):
    table: str
    column: str
    sql: str


class Rename(Packed, tag=5):
    """Renames a table or, if `column` is given, a column. Without a new name it drops it."""

    table: str
    column: str | None
    new: str | None


class Define(Packed, tag=6):
    """Creates an index, view or trigger or sets a header pragma. Without `sql` it drops one."""

    kind: Literal["index", "view", "trigger", "pragma"]
    name: str
    table: str
    sql: str


class SetRule(Packed, tag=7):
    table: str
    column: str
    """Empty for the whole table."""
    rule: str


class Join(Packed, tag=8):
    """The first operation of each origin."""

    site: str


class PinRow(Packed, tag=9):
    """Keeps a row withheld until it has a write with a stamp of at least `before`."""

    table: str
    key: Key
    before: int


RowOperation = InsertRow | UpdateRow | DeleteRow | PinRow
SchemaOperation = CreateTable | AddColumn | Rename | Define | SetRule
Operation = RowOperation | SchemaOperation | Join


class Message(Packed):
    """One write of a site: its operations, under one stamp."""

    stamp: int
    seen: dict[int, int]
    """The writer's positions just before this message, including its own."""
    operations: list[Operation]


class Enable(Packed, tag=20):
    """Makes this cluster a linked site. Without `origin`, an unused one is chosen."""

    name: str
    origin: int | None
    lineage: str


class Disable(Packed, tag=21):
    """Turns linking off at this site, and drops the tables that it has needed."""


class Apply(Packed, tag=22):
    """Merges encoded messages. `cursor` is a link's name and its progress, stored with them."""

    messages: list[bytes]
    max_skew_s: float
    cursor: tuple[str, str] | None = None
    answers: dict[bytes, Cell] = {}
    """The results of callbacks, by the SHA-256 of the encoded `Question`."""


class ClearConflicts(Packed, tag=23):
    through_id: int


class Restore(Packed, tag=24):
    """Puts the withheld row of a conflict record back, with these values changed."""

    conflict: int
    values: Values


class Discard(Packed, tag=25):
    """Deletes the withheld row of a conflict record."""

    conflict: int


class AcceptDrops(Packed, tag=27):
    """Lets the tables that were dropped up to these positions discard concurrent writes."""

    positions: dict[int, int]


Request = Enable | Disable | Apply | SetRule | ClearConflicts | Restore | Discard | AcceptDrops


class Question(Packed):
    """Concurrent versions of a column that a callback has to resolve."""

    callback: str
    table: str
    key: Values
    column: str
    versions: list[tuple[Cell, str, float]]
    """The value, site and time of each version, oldest first."""


class Reply(Packed):
    """If there are `questions` or the merge or restore has `stopped`, nothing was applied."""

    count: int = 0
    questions: list[bytes] = []
    stopped: tuple[Reason, str, str] | None = None


class ConflictRecord(msgspec.Struct, kw_only=True):
    """A version that lost, as `primacy conflicts list` shows it."""

    id: int = 0
    time_s: float = 0.0
    kind: str
    table: str
    key: Values
    losing_site: str
    losing: Values
    winning_site: str = ""
    winning: Values | None = None
    reason: str = ""
    is_withheld: bool = False
    """`losing` is the whole row as it is now, and it can be restored."""
