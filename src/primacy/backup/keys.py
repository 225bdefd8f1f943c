"""The copy of the store's keys that accompanies a restored database.

Applications keep keys of their own in the cluster's store, so those are archived too. Keys under a
lease and the cluster's internal records are left out. A restore writes the copy into a *companion*
file beside its output, named `OUTPUT.store`.
"""

import textwrap
from pathlib import Path

import msgspec

from primacy.coordination.api import NO_LEASE, KeyValue
from primacy.coordination.embedded.access import CLUSTER_PREFIX, GRANTS_PREFIX
from primacy.errors import Corrupt
from primacy.runtime.decoding import from_json
from primacy.runtime.features import check_version

FORMAT = 1
INTERNAL_PREFIXES = (CLUSTER_PREFIX, "etcd-api/", "primacy/owner")


class StoreCopy(msgspec.Struct, frozen=True, kw_only=True):
    """The keys of the coordination store at one time, in the archive or in a companion file."""

    format: int = FORMAT
    engine: str
    epoch: int
    revision: int
    """The highest revision or log index that the cluster is known to have reached."""
    keys: list[tuple[str, bytes]]
    """The keys and their values in the order of their creation, on which queues depend."""
    sql_users: tuple[str, ...] = ()
    """The names of a SQLite cluster's users. Their passwords are not archived."""
    settings: dict[str, str] = {}
    """Beside restored data: the configured server settings on which that data depends."""

    @property
    def warnings(self) -> list[str]:
        if not self.sql_users:
            return []
        names = textwrap.shorten(", ".join(self.sql_users), 200)
        return [f"SQL users are not restored; create them with `primacy user add`: {names}"]


def is_application_key(key: str) -> bool:
    """Whether a key belongs to the users. Access grants do, although their prefix is internal."""
    return key.startswith(GRANTS_PREFIX) or not key.startswith(INTERNAL_PREFIXES)


def is_backed_up(item: KeyValue) -> bool:
    return item.lease == NO_LEASE and is_application_key(item.key)


def companion(data: Path) -> Path:
    """Where the keys of a restored file or data directory are."""
    return Path(f"{data.resolve()}.store")


def read_companion(data: Path) -> StoreCopy | None:
    """Read the companion file of `data`, or return None if the data is not from a restore."""
    path = companion(data)
    if not path.is_file():
        return None
    try:
        copy = from_json(path.read_bytes(), StoreCopy)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupt(
            f"{path} is damaged: {error}",
            hint="Restore again, or remove it to start without the store's keys.",
        ) from error
    check_version(path, copy.format, FORMAT)
    return copy
