"""The state that a pull server keeps for one connected receiver."""

from collections.abc import Container

from primacy.model import NodeId
from primacy.replication.pull.lag import LEVEL, Growth, Lag
from primacy.replication.pull.link import Link
from primacy.replication.pull.source import SourceSession


class Client:
    """One receiver's connection (`link`) and protocol state (`session`)."""

    __slots__ = (
        "is_held",
        "lacking_bytes",
        "link",
        "measured_total_bytes",
        "session",
        "wakes_at_s",
    )

    def __init__(self, link: Link, session: SourceSession) -> None:
        self.link = link
        self.session = session
        self.wakes_at_s = float("inf")
        """When the link's timer fires, or infinity if it is not set."""
        self.is_held = False
        """The session reached streaming, so the log is retained for this receiver."""
        self.lacking_bytes = 0
        """The bytes of the log that the receiver lacked when it connected."""
        self.measured_total_bytes = 0
        """The value of `Growth.total_bytes` at that time."""

    def may_wait(self, needed: Container[NodeId] | None) -> bool:
        """Whether records may be batched, because no commit or reader waits for this receiver.

        `needed` has the receivers for which commits wait, or is None if they wait for all.
        """
        member, report = self.session.member, self.session.last_report
        if needed is None or member is None or report is None:
            return False
        return report.may_wait and member.node not in needed

    def lag(self, growth: Growth, now_s: float) -> Lag:
        """Return how far the receiver's log is behind this one.

        `growth` counts what is appended to this log. The missing bytes are those that the receiver
        lacked when it connected, plus those appended since, minus those that it reports as stored.
        """
        hello, report = self.session.hello, self.session.last_report
        if hello is None:
            return LEVEL  # No lag is known before the receiver's first message.
        grown_bytes = growth.total_bytes - self.measured_total_bytes
        stored_bytes = report.size_bytes if report is not None else 0
        index = (report.received if report is not None else hello.point).index
        lacking_bytes = max(0, self.lacking_bytes + grown_bytes - stored_bytes)
        return growth.lag(index, lacking_bytes, now_s)
