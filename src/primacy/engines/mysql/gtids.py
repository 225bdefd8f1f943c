"""MySQL's GTID sets, and the sequence numbers that the planner compares.

MySQL numbers transactions separately for each server UUID. A cluster's history is linear, so the
number of transactions in a set serves as its sequence. Only UUIDs that primacy generated count:
a dump can add foreign GTIDs to one server without adding any transaction to the log.

Those UUIDs begin with `UUID_PREFIX`, and each clone gets a new one.
"""

import re
import struct
import uuid
from pathlib import Path

import msgspec

from primacy.engines.mariadb.settings import Layout
from primacy.engines.node_state import replace_durably
from primacy.errors import Corrupt
from primacy.replication.gtid import GtidSet, Interval

UUID_PREFIX = "7072696d"
"""The letters `prim` in hexadecimal."""
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_INTERVAL = re.compile(r"([0-9]+)(?:-([0-9]+))?(?:#[0-9]+)?")
"""Matches `7`, `1-42`, or `7#15` with the ID of the owning thread."""
_TAG = re.compile(r"[a-z_][a-z0-9_]{0,31}")


def new_uuid() -> str:
    return UUID_PREFIX + str(uuid.uuid4())[len(UUID_PREFIX) :]


def parse_set(text: object) -> GtidSet:
    """Parse a set that the server printed, including tags and the thread ids of `gtid_owned`.

    A tag becomes a source of its own, `uuid:tag`.
    """
    found: dict[str, list[Interval]] = {}
    server = source = ""
    for part in re.findall(r"[^\s,:]+", str(text or "")):
        if _UUID.fullmatch(part):
            server = source = part
        elif server and (numbers := _INTERVAL.fullmatch(part)):
            found.setdefault(source, []).append((int(numbers[1]), int(numbers[2] or numbers[1])))
        elif server and _TAG.fullmatch(part):
            source = f"{server}:{part}"
        else:
            raise Corrupt(f"{part!r} is not part of a GTID set", hint="Check the server's version.")
    return GtidSet.of(found)


def decode_gtid_set(body: bytes) -> GtidSet:
    """Decode the body of a Previous_gtids event.

    It has a count of sources in eight bytes, which also show whether there are tags. Each source
    has a UUID, perhaps a tag, a count of intervals, and the intervals with exclusive ends.
    """
    has_tags = body[7] == 1
    at = 8
    by_source = {}
    for _ in range(int.from_bytes(body[1:7] if has_tags else body[:7], "little")):
        source = str(uuid.UUID(bytes=body[at : at + 16]))
        at = at + 16
        if has_tags:
            # The tag's length is stored doubled, as a variable-length integer.
            tag = body[at + 1 : at + 1 + body[at] // 2].decode()
            source = f"{source}:{tag}".rstrip(":")
            at = at + 1 + len(tag)
        size = 16 * int.from_bytes(body[at : at + 8], "little")
        intervals = struct.iter_unpack("<QQ", body[at + 8 : at + 8 + size])
        by_source[source] = [(first, end - 1) for first, end in intervals]
        at = at + 8 + size
    return GtidSet.of(by_source)


def written_by(gtids: GtidSet, prefix: str = UUID_PREFIX) -> GtidSet:
    """Return the transactions of one server, or by default of all the cluster's servers."""
    return GtidSet(tuple(part for part in gtids.parts if part[0].startswith(prefix)))


def sequence_of(gtids: GtidSet) -> int:
    return written_by(gtids).count


class GtidNotes(msgspec.Struct, frozen=True, kw_only=True):
    """What the agent knows about the GTIDs of one data directory. Stored inside that directory."""

    uuid: str
    base: str = ""
    """The transactions that the data contained when its binary log began."""
    shared: str = ""
    """This server's own transactions that a primary was seen to have."""
    relayed: str = ""
    """The last complete transaction of the relay log at each start. A seal must include them."""

    @classmethod
    def load(cls, layout: Layout) -> GtidNotes:
        path = layout.data / "primacy-gtids.json"
        try:
            return msgspec.json.decode(path.read_bytes(), type=cls)
        except (OSError, msgspec.DecodeError, UnicodeError) as error:
            raise Corrupt(f"cannot read {path}: {error}", hint="Clone the node.") from error

    @classmethod
    def update(cls, layout: Layout, **changes: str) -> None:
        notes = cls.load(layout)
        if (changed := msgspec.structs.replace(notes, **changes)) != notes:
            changed.save(layout.data)

    def save(self, data: Path) -> None:
        replace_durably(data / "primacy-gtids.json", msgspec.json.encode(self))

    def unshared(self, gtids: GtidSet) -> GtidSet:
        """Return what this server has written since it last attached to a primary."""
        return written_by(gtids, self.uuid) - parse_set(self.shared)
