"""Reads a log as whole transactions. See `docs/contributors/formats/log.md`.

A transaction is one record, or a run of consecutive PART records that takes effect at its last
one. If another record interrupts the run, as after a failover, the transaction never happened.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from primacy.errors import Corrupt
from primacy.replication.log.reader import LogReader
from primacy.replication.log.record import DATA, PART_PREFIX, Header, Kind, decode, run_of

READ_BYTES = 1 << 20

Record = tuple[Header, bytes]


@dataclass(frozen=True, slots=True)
class Transaction:
    """A committed transaction, or a record without changes such as a heartbeat."""

    header: Header
    """Its last record, which gives it its position, GTID and commit time."""
    first_index: int
    has_changes: bool
    _source: bytes | LogReader
    """The payload of a single record, or the log from which to read the parts."""

    def payloads(self) -> Iterator[bytes]:
        """Yield the changes in order, in pieces that each decode on their own.

        A large transaction is read from the log as it is consumed.
        """
        if isinstance(self._source, LogReader):
            for _, data in records(self._source, self.first_index - 1, self.header.index):
                yield data[PART_PREFIX.size :]
        elif self.has_changes:
            yield self._source


def transactions(log: LogReader, *, after: int, until: int | None = None) -> Iterator[Transaction]:
    """Yield the transactions that end after one index, up to another (by default `log.durable`).

    It stops before a transaction whose last part is still to come. Each part of an interrupted one
    is yielded without changes. To resume, pass the last `header.index` as `after`. Errors are those
    of `LogReader.read`.
    """
    until = log.durable.index if until is None else min(until, log.end.index)
    while after < until:
        for header, payload in records(log, after, until):
            after = header.index
            if header.kind is Kind.PART:
                # `run` is the range of indexes that all parts of the transaction would occupy.
                run = run_of(header, payload)
                # The run is unbroken if the record at its end, or at `until`, still belongs to it.
                last_header, last_payload = record_at(log, min(run[-1], until))
                if run_of(last_header, last_payload) == run:
                    if run[-1] > until:
                        return
                    yield Transaction(last_header, run[0], has_changes=True, _source=log)
                    after = run[-1]
                    break
            yield Transaction(header, header.index, header.kind in DATA, payload)


def record_at(log: LogReader, index: int) -> Record:
    return next(decode(log.read(index - 1, bytes_max=1, until=index)))


def records(log: LogReader, after: int, until: int) -> Iterator[Record]:
    """Yield the single records in a range that the log holds."""
    while after < until:
        data = log.read(after, bytes_max=READ_BYTES, until=until)
        if not data:
            raise Corrupt(f"the log ends before record {until}", hint="Read it again.")
        for header, payload in decode(data):
            after = header.index
            yield header, payload
