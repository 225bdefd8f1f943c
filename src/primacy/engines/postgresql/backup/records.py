"""Splits WAL into records, and reads the few fields that backups need.

pg_waldump needs whole segment files and does not print row data, which is where table names are.
Record checksums are left to the server, which verifies them during a restore.

The WAL is a series of pages, each with a header. A record begins at a multiple of eight bytes, and
can continue over several pages. Its body has a header for each *block* that it changes, then each
block's page image and data, and last the *main data*. A page image leaves out the *hole*, which is
the page's free space. PostgreSQL's `xlogrecord.h` defines all this.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from primacy.engines.postgresql.timelines import PAGE_BYTES as PAGE_BYTES
from primacy.engines.postgresql.timelines import format_lsn
from primacy.errors import Corrupt

XLOG, TRANSACTION, DATABASE, STANDBY, HEAP2, HEAP, SEQUENCE = 0, 1, 4, 8, 9, 10, 15
"""Resource manager IDs."""
COMMITS, ABORTS = (0x00, 0x30), (0x20, 0x40)
"""The operations that end an ordinary and a prepared transaction."""

# The operation of the XLOG record that ends a segment early.
_SWITCH = 0x40
# PostgreSQL's timestamps count microseconds from this Unix time.
_YEAR_2000_S = 946_684_800
_PAGE = struct.Struct("=HHIQI")
"""A page's magic number, flags, timeline and LSN, and what remains of a continued record."""
_RECORD = struct.Struct("=II8xBB6x")
"""A record's length, transaction ID, operation with flags, and resource manager."""
_SHORT_HEADER_BYTES = 24
_LONG_HEADER_BYTES = 40
# Two flags of a block's header, and then two of its page image.
_HAS_IMAGE = 0x10
_SAME_RELATION = 0x80
_HAS_HOLE = 0x01
_COMPRESSED = 0x1C
# Block IDs from 252 on stand for other headers. These two give the length of the main data.
_MAIN_LENGTH_BYTES = {255: 1, 254: 4}
_SKIPPED_BYTES = {253: 2, 252: 4}
"""The sizes of the replication origin and of the top-level transaction ID."""


class Block(NamedTuple):
    """A page that a record changes."""

    database: int
    file: int
    number: int
    image: bytes
    """The page after the change, if the record has an uncompressed copy."""
    data: bytes


class Record(NamedTuple):
    """One record, from the LSN `start` to `end`, where the next can begin.

    `manager` is its resource manager, `info` its operation with flags, and `body` all that follows
    its header.
    """

    start: int
    end: int
    xid: int
    info: int
    manager: int
    body: bytes

    @property
    def operation(self) -> int:
        return self.info & 0x70

    @property
    def commit_time_s(self) -> float | None:
        """The Unix time of a commit record; None for any other record."""
        if self.manager != TRANSACTION or self.operation not in COMMITS:
            return None
        return self.time_at(0)

    def time_at(self, offset: int) -> float:
        """Read a timestamp in the main data as a Unix time."""
        return _YEAR_2000_S + int(struct.unpack_from("=q", self.decode()[1], offset)[0]) / 1e6

    def decode(self) -> tuple[list[Block], bytes]:
        """Return the record's blocks and its main data."""
        body = self.body
        at = 0
        payload_bytes = 0
        database = 0
        file = 0
        headers = []
        # The headers end where only the images and data that they have announced remain.
        while len(body) - at > payload_bytes:
            kind = body[at]
            at = at + 1
            if kind in _MAIN_LENGTH_BYTES:
                at += _MAIN_LENGTH_BYTES[kind]
                break
            if kind in _SKIPPED_BYTES:
                at += _SKIPPED_BYTES[kind]
                continue
            flags, size = struct.unpack_from("=BH", body, at)
            at = at + 3
            image_size = 0
            hole = 0
            image_flags = 0
            if flags & _HAS_IMAGE:
                image_size, hole, image_flags = struct.unpack_from("=HHB", body, at)
                # A compressed image with a hole also has two bytes for the hole's length.
                at += 7 if image_flags & _HAS_HOLE and image_flags & _COMPRESSED else 5
            # The tablespace is skipped. With the flag, the previous block's relation applies.
            if not flags & _SAME_RELATION:
                database, file = struct.unpack_from("=4xII", body, at)
                at += 12
            (number,) = struct.unpack_from("=I", body, at)
            at = at + 4
            payload_bytes = payload_bytes + image_size + size
            headers.append(((database, file, number), image_size, hole, image_flags, size))
        blocks = []
        for page, image_size, hole, image_flags, size in headers:
            image = b"" if image_flags & _COMPRESSED else body[at : at + image_size]
            if image:
                # `hole` is the offset of the omitted space, which is filled with zeros.
                image = image[:hole] + bytes(PAGE_BYTES - image_size) + image[hole:]
            at += image_size + size
            blocks.append(Block(*page, image, body[at - size : at]))
        return blocks, body[at:]


@dataclass(frozen=True, slots=True)
class WalRange:
    """Consecutive bytes of WAL, including the page headers."""

    start: int
    data: bytes
    segment_bytes: int

    @property
    def end(self) -> int:
        return self.start + len(self.data)

    def records(self, lsn: int) -> Iterator[Record]:
        """Yield the complete records from `lsn`, where one must begin or end."""
        end = self.end
        while (start := lsn + self._header_bytes(lsn)) + _RECORD.size <= end:
            (size,) = struct.unpack_from("=I", self.data, start - self.start)
            if size < _RECORD.size:
                raise Corrupt(
                    f"there is no WAL record at {format_lsn(start)}", hint="Check the disk."
                )
            content, lsn = self.read(start, size)
            if lsn > end:
                return
            _, xid, info, manager = _RECORD.unpack_from(content)
            is_switch = manager == XLOG and info & 0xF0 == _SWITCH
            # Round up to where the next record can begin.
            lsn += -lsn % (self.segment_bytes if is_switch else 8)
            if lsn <= end:
                yield Record(start, lsn, xid, info, manager, content[_RECORD.size :])

    def records_from_page(self, lsn: int) -> Iterator[Record]:
        """Yield the complete records that begin on the page of `lsn` or later."""
        for page in self._pages(lsn):
            magic, _, _, _, continued = _PAGE.unpack_from(self.data, page - self.start)
            # Skip the rest of a record that began on an earlier page, and its padding.
            first = page + self._header_bytes(page) + continued + -continued % 8
            # The rest of a segment is blank after a switch record.
            if magic and first < page + PAGE_BYTES and any(self.read(first, 4)[0]):
                return self.records(first)
        return iter(())

    def page_content(self, page: int) -> bytes:
        """The bytes of a page, without its header."""
        offset = page - self.start
        return self.data[offset + self._header_bytes(page) : offset + PAGE_BYTES]

    def has_foreign_pages(self) -> bool:
        """Return whether a page belongs to another LSN, as in a recycled segment.

        The fourth field of a page's header is its own LSN, which is 0 on a blank page.
        """
        return any(
            _PAGE.unpack_from(self.data, page - self.start)[3] not in (0, page)
            for page in self._pages(self.start)
        )

    def _pages(self, lsn: int) -> range:
        return range(lsn - lsn % PAGE_BYTES, self.end - _PAGE.size, PAGE_BYTES)

    def _header_bytes(self, lsn: int) -> int:
        """Return the size of the page header at `lsn`, or 0 if no page begins there."""
        if lsn % PAGE_BYTES:
            return 0
        return _SHORT_HEADER_BYTES if lsn % self.segment_bytes else _LONG_HEADER_BYTES

    def read(self, lsn: int, size: int) -> tuple[bytes, int]:
        """Return bytes without the page headers between them, and the LSN after them."""
        parts = []
        while size:
            lsn += self._header_bytes(lsn)
            count = min(size, PAGE_BYTES - lsn % PAGE_BYTES)
            parts.append(self.data[lsn - self.start : lsn - self.start + count])
            lsn = lsn + count
            size = size - count
        return b"".join(parts), lsn
