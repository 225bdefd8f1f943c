"""The status that a pull server reports about its receivers."""

from dataclasses import dataclass

from primacy.model import Incarnation, NodeId
from primacy.replication.log.record import Point
from primacy.replication.pull.lag import Lag
from primacy.replication.pull.messages import Hello
from primacy.replication.pull.source import SourceSession


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceiverView:
    """The status of one attached receiver, for operators and the planner."""

    node: NodeId
    incarnation: Incarnation
    peer: str
    received: Point
    applied: Point | None
    """None before the first report."""
    acknowledges: bool
    sent: int
    """The index of the last record that was handed to its connection."""
    lag: Lag


def view_of(session: SourceSession, hello: Hello, peer: str, lag: Lag) -> ReceiverView:
    report = session.last_report
    return ReceiverView(
        node=hello.node,
        incarnation=hello.incarnation,
        peer=peer,
        received=report.received if report is not None else hello.point,
        applied=report.applied if report is not None else None,
        acknowledges=report is not None and report.acknowledges,
        sent=session.sent,
        lag=lag,
    )


@dataclass
class ServerCounts:
    """A pull server's counters since it started."""

    sent_bytes: int = 0
    reads: int = 0
    """The number of log reads for lagging receivers."""
    refused: int = 0
    ended: int = 0
    damage: str = ""
    """Permanent damage found while reading the log for a receiver, if any."""
