"""Validates records received from a peer before they are written to the log. No I/O."""

from collections.abc import Sequence

from primacy.errors import Conflict, Corrupt
from primacy.replication.log.record import (
    HEADER_BYTES,
    Kind,
    Point,
    epoch_start,
    follow,
    header_at,
    is_sound,
    length_at,
    plain_run,
    source_id,
)
from primacy.replication.log.spans import Span


def validate_records(
    data: bytes, *, after: Point, spans: Sequence[Span]
) -> tuple[Point, list[Span]]:
    """Validate records, and return their end and the epochs that begin in them.

    Raises `Corrupt` for an incomplete record or a wrong checksum, and `Conflict` if they do not
    continue the log at `after`.

    `spans` lists the epochs of the local log, each with its primary. Every record must come from
    the primary of its epoch.
    """
    end = after
    starts = list[Span]()
    offset = 0
    source = source_id(spans[-1].node) if spans else b""
    while True:
        # `plain_run` verifies ordinary records quickly. The rest of the loop examines the record at
        # which it stops, which either begins an epoch or is invalid.
        offset, end = plain_run(data, offset, after=end, source=source)
        if offset >= len(data):
            return end, starts
        length = length_at(data, offset)
        if not is_sound(data, offset, length):
            raise Corrupt(
                f"received bytes are damaged: no complete record begins at {offset} of {len(data)}",
                hint="Reconnect and request the records again.",
            )
        header = header_at(data, offset)
        end = follow(header, data, offset, after=end)
        if header.kind is Kind.EPOCH:
            start = epoch_start(data[offset + HEADER_BYTES : offset + length])
            starts.append(Span(header.epoch, start.node, header.index))
            source = source_id(start.node)
        if header.source != source or header.kind is Kind.GTID_LIST:
            raise Conflict(
                f"record {end.position} ({header.kind.name}) was not written by the primary of its"
                " epoch",
                hint="The sender's log is invalid. Clone this node.",
            )
        offset += length
