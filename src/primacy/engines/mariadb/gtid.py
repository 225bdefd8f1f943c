"""MariaDB's GTID positions: `0-1-42` is domain, server id, sequence. Pure.

primacy writes in domain 0 only; other domains are carried along and not compared.
"""

from primacy.errors import Corrupt, Rejected
from primacy.replication.gtid import DomainPosition, parse_mariadb

DOMAIN = 0
NEVER = 1 << 62
"""A sequence that only marks domain 0 as unwanted; see `sites/identity.py`."""
ANY_SERVER = 1
"""A start position is found by its sequence; the server id in it is not looked at."""


Gtid = DomainPosition


def parse(text: str) -> Gtid:
    """Parse one GTID that the server printed. Raises `Corrupt` for anything else."""
    try:
        (gtid,) = parse_mariadb(text)
    except (Rejected, ValueError) as error:
        raise Corrupt(f"{text!r} is not a GTID", hint="Expected domain-server-sequence.") from error
    return gtid


def parse_list(text: str | None) -> list[Gtid]:
    """A position such as `0-1-42,5-2-7`; empty for an empty log."""
    return [parse(part) for part in (text or "").split(",") if part.strip()]


def last_of(text: str | None) -> Gtid | None:
    """The last transaction of our domain in a position; None for an empty log."""
    ours = [each for each in parse_list(text) if each.domain == DOMAIN and each.sequence != NEVER]
    return max(ours, key=lambda each: each.sequence, default=None)


def sequence_of(text: str | None) -> int:
    """The sequence of our domain in a position; 0 for an empty log."""
    last = last_of(text)
    return 0 if last is None else last.sequence


def before(sequence: int) -> str:
    """The position after which `sequence` comes; empty for the beginning of the log."""
    return f"{DOMAIN}-{ANY_SERVER}-{sequence - 1}" if sequence > 1 else ""
