"""What routers report about their sessions, for `primacy sessions` and the doctor."""

from typing import Literal

import msgspec

from primacy.coordination.api import LeaseId

SURVEYS_PREFIX = "cluster/surveys/"
ANSWERS_PREFIX = "surveys/answers/"
BLOCKING_CODE_KEY = "surveys/blocking-code"
HELD_REPLIES_KEY = "surveys/held-replies"
"""These three are outside `cluster/`, so that writing them wakes no agent or router."""

SURVEY_S_MAX = 120.0
PAGES_PER_PROCESS = 3000
"""Each process of a router numbers its pages in a range of its own."""

SessionState = Literal["idle", "active", "in-transaction", "moving", "ended"]


class SessionReport(msgspec.Struct, frozen=True, kw_only=True):
    """One client's session, and what a switchover would do to it."""

    user: str
    database: str
    client: str
    """The client's address and port."""
    port: Literal["rw", "ro"]
    server: str | None
    """The node whose database it is connected to. None between two servers."""
    process: int | None = None
    """Its process ID in that server on PostgreSQL, or its connection ID on MariaDB and MySQL."""
    application: str = ""
    """Its `application_name`, or its connection attribute `program_name`."""
    state: SessionState
    would_move: bool | None
    """None if that depends on what the session does next, or cannot be known beforehand."""
    reason: str = ""
    """Unless it would move, the name under which `primacy history` would count its end."""
    detail: str = ""


class BlockingCode(msgspec.Struct, frozen=True, kw_only=True):
    """Stored code that keeps all sessions of a database from moving."""

    database: str
    name: str
    detail: str


class Survey(msgspec.Struct, frozen=True, kw_only=True):
    """Asks every router for a report. The answers are attached to the same lease as the request."""

    lease: LeaseId
    wants_sessions: bool = True
    """If not, only the primary's router answers, once it has renewed `BLOCKING_CODE_KEY`."""
    ends: str = ""
    """A client's address, with or without its port. Only its sessions are listed, and they end."""
    router: str = ""
    """The only router that is to answer, if any."""


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """A part of one router's answer. The first is empty, and shows that the router is at work."""

    sessions: tuple[SessionReport, ...] = ()
    emptied_tables: tuple[str, ...] = ()
    """The tables whose rows a change of primary would lose, such as unlogged ones."""
    connections: int = 0
    """In `tcp` mode, the connections that pass through the router."""
    is_tcp: bool = False
    problem: str = ""
    """What the router could not find out."""
    is_last: bool = False


def page_key(survey: str, router: str, number: int) -> str:
    return f"{ANSWERS_PREFIX}{survey}/{router}/{number:06}"
