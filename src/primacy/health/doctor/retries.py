"""The check `retries`: whether the reply gate is on, and whether it is holding replies.

PostgreSQL and MariaDB make a commit visible if its wait for replicas is cancelled. A client's retry
could then be confirmed by a row that a failover removes. The *reply gate* in the primary's router
prevents that, by holding replies until the replicas have such a commit.
"""

from collections.abc import Iterator

from primacy.codes import FindingCode
from primacy.health.doctor.results import critical, ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence


def check_retries(evidence: Evidence) -> Iterator[Finding]:
    if evidence.held_replies:
        yield critical(
            "the primary's router holds all replies on the read-write ports, also to reads and"
            f" logins, because {evidence.held_replies}",
            "Replies resume as soon as the primary can complete a commit, so first follow any"
            " remedy for blocked writes. Meanwhile, use a read-only port or `primacy sql --admin`."
            " They can show commits that a failover would remove, so confirm no write with them.",
            is_problem=True,
            code=FindingCode.REPLIES_HELD,
        )
    # MySQL's replies are all held only while the router cannot read the binary log.
    if evidence.config.cluster.engine not in ("postgresql", "mariadb"):
        return
    if not evidence.config.has_reply_gate:
        yield warning(
            "the reply gate is off, so a failover can lose a retry that was confirmed after a"
            " cancelled commit",
            'Set router.interrupted_commits = "wait" with `primacy config apply`.',
        )
    yield ok("the reply gate is turned on")
