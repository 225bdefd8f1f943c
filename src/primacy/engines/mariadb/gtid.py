"""Parses MariaDB's GTID positions: `0-1-42` is domain, server ID and sequence.

The cluster writes in domain 0, so only that is compared. Other domains are carried along.
"""

from primacy.errors import Corrupt, Rejected
from primacy.replication.gtid import DomainPosition, parse_mariadb

DOMAIN = 0
NEVER = 1 << 62
"""A sequence that is never reached. A linked site asks for domain 0 from here, to receive none."""
ANY_SERVER = 1
"""A start position is located by its sequence alone, so any server ID will do."""


Gtid = DomainPosition


def parse(text: str) -> Gtid:
    """Parse one GTID that the server printed. Raises `Corrupt` for anything else."""
    try:
        (gtid,) = parse_mariadb(text)
    except (Rejected, ValueError) as error:
        raise Corrupt(f"{text!r} is not a GTID", hint="Expected domain-server-sequence.") from error
    return gtid


def parse_list(text: str | None) -> list[Gtid]:
    """Parse a position such as `0-1-42,5-2-7`. An empty log gives an empty list."""
    return [parse(part) for part in (text or "").split(",") if part.strip()]


def last_of(text: str | None) -> Gtid | None:
    """Return the last GTID of `DOMAIN` in a position, or None for an empty log."""
    ours = [each for each in parse_list(text) if each.domain == DOMAIN and each.sequence != NEVER]
    return max(ours, key=lambda each: each.sequence, default=None)


def sequence_of(text: str | None) -> int:
    """Return the sequence of `DOMAIN` in a position, or 0 for an empty log."""
    last = last_of(text)
    return 0 if last is None else last.sequence


def advanced(position: str, other: str) -> str:
    """Return `position`, with each of its domains as far as `other` has it, if that is further."""
    others = {each.domain: each for each in parse_list(other) if each.sequence != NEVER}
    pairs = ((each, others.get(each.domain, each)) for each in parse_list(position))
    return ",".join(str(max(pair, key=lambda each: each.sequence)) for pair in pairs)


def before(sequence: int) -> str:
    """Return the position just before `sequence`, which is empty at the start of the log."""
    return f"{DOMAIN}-{ANY_SERVER}-{sequence - 1}" if sequence > 1 else ""
