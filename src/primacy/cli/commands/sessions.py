"""`primacy sessions`, and the report of `primacy switchover --check`.

A router in session mode can move a client's session to the next primary, unless the session has
state that cannot be recreated there. Both commands ask every router for its verdict on each
session. The check adds what else the next primary would lack, such as unlogged tables.

A verdict is `would_move`: True, False, or None if it is not known. The *drain* is the time in which
a switchover lets sessions finish their transactions.
"""

from collections import Counter
from typing import Annotated

import msgspec
import typer

from primacy.cli.access import AccessOptions, StoreAccess
from primacy.cli.format import complain, console, echo, echo_json, printable, table
from primacy.cli.options import ApiOption, ConfigOption, JsonOption, TokenFileOption, run_to_end
from primacy.cluster.control import operations
from primacy.cluster.control.answers import Answer, ClusterAnswer, LeftBehindAnswer, as_json
from primacy.cluster.control.bodies import EmptyQuery
from primacy.cluster.control.switchover_check import refresh_local_objects
from primacy.errors import Rejected
from primacy.web.sessions import (
    END_SESSIONS,
    SESSIONS,
    EndBody,
    RouterAnswer,
    SessionAnswer,
    SessionsAnswer,
)

COLUMNS = (
    *("router", "user", "database", "client", "application"),
    *("port", "server", "process", "state", "would move"),
)
CAUSES_SHOWN = TABLES_SHOWN = 20

# By the harm to an object that only the primary has: its last copy is dropped, or it stays behind.
_OUTCOMES = {
    "destroyed": "A switchover without --force is refused.",
    "stranded": 'A switchover is refused while cluster.on_left_behind is "refuse".',
}


class Cause(msgspec.Struct, frozen=True, kw_only=True):
    count: int
    user: str
    database: str
    reason: str
    detail: str


class SwitchoverCheck(Answer, frozen=True, kw_only=True):
    primary: str | None
    would_move: int
    would_end: int
    unknown: int
    in_transaction: int
    """The sessions that can move only if they finish a statement or transaction in the drain."""
    causes: list[Cause]
    emptied_tables: list[str]
    left_behind: list[LeftBehindAnswer]
    warnings: list[str]
    routers: list[RouterAnswer]


def sessions(
    *,
    end: Annotated[
        str | None,
        typer.Option(metavar="CLIENT", help="End the sessions of this ADDRESS or ADDRESS:PORT."),
    ] = None,
    router: Annotated[str, typer.Option(help="End only the sessions at this router.")] = "",
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """List the open sessions of all routers, or end those of one client."""
    access = AccessOptions(config, api, token_file)
    if end is not None:
        answer = access.run(END_SESSIONS, EndBody(client=end, router=router))
    elif router:
        raise Rejected("--router needs --end", hint="Leave it out to list all sessions.")
    else:
        answer = access.run(SESSIONS, EmptyQuery())
    if is_json:
        echo_json(as_json(answer))
    elif end is not None:
        count = len(answer.sessions)
        echo(f"ended {count} session(s)" if count else f"{end} has no session; nothing was changed")
    elif answer.sessions:
        rows = [_row(each) for each in answer.sessions]
        console().print(table(COLUMNS, rows, optional=("port", "database", "router")))
        holders = Counter(
            (s.user, s.client.rpartition(":")[0].strip("[]")) for s in answer.sessions
        )
        [((user, host), count)] = holders.most_common(1)
        echo(printable(f"{len(rows)} session(s); {user} at {host} has the most: {count}"))
    elif any(each.mode == "session" for each in answer.routers):
        echo("no sessions are open")
    _finish(answer.routers, is_json=is_json)
    if end is not None and any(each.mode == "tcp" for each in answer.routers):
        raise typer.Exit(1)


def check_switchover(access: AccessOptions, to: str | None, *, is_json: bool) -> None:
    check = run_to_end(_check(access, to))
    if is_json:
        echo_json(as_json(check))
    else:
        _print_check(check)
    _finish(check.routers, is_json=is_json)


def _row(session: SessionAnswer) -> list[str]:
    verdict = {True: "yes", False: f"no ({session.reason}): {session.detail}", None: "unknown"}
    return [
        *(session.router, session.user, session.database, session.client),
        *(session.application or "-", session.port, session.server or "-"),
        *(str(session.process or "-"), session.state, verdict[session.would_move]),
    ]


async def _check(options: AccessOptions, to: str | None) -> SwitchoverCheck:
    async with options.connect() as access:
        if isinstance(access, StoreAccess):
            await refresh_local_objects(
                access.context.store, access.context.roster, access.context.clock
            )
        status = await access.call(operations.STATUS, EmptyQuery())
        names = [node.node for node in status.nodes]
        if to is not None and (to not in names or to == status.primary):
            others = ", ".join(name for name in names if name != status.primary)
            problem = "is already the primary" if to in names else "is not a node of this cluster"
            raise Rejected(f"{to} {problem}", hint=f"Name one of {others}.")
        return summarise(await access.call(SESSIONS, EmptyQuery()), status, to)


def summarise(answer: SessionsAnswer, status: ClusterAnswer, to: str | None) -> SwitchoverCheck:
    """Count the sessions that a switchover would affect, and list what it would leave behind.

    It affects those on the primary and on its target, which without `to` can be any replica.
    """
    affected_sessions = [
        s
        for s in answer.sessions
        if s.port == "rw" or to is None or s.server in (to, answer.primary)
    ]
    verdicts = Counter(each.would_move for each in affected_sessions)
    causes = Counter(
        (s.user, s.database, s.reason, s.detail) for s in affected_sessions if s.would_move is False
    )
    return SwitchoverCheck(
        primary=answer.primary,
        would_move=verdicts[True],
        would_end=verdicts[False],
        unknown=verdicts[None],
        in_transaction=sum(
            s.state in ("active", "in-transaction") and s.would_move is not False
            for s in affected_sessions
        ),
        causes=[
            Cause(count=count, user=user, database=database, reason=reason, detail=detail)
            for (user, database, reason, detail), count in causes.most_common()
        ],
        emptied_tables=answer.emptied_tables,
        left_behind=[each for each in status.left_behind if to is None or to in each.missing_on],
        warnings=[each.message for each in status.findings if each.name == "sessions"],
        routers=answer.routers,
    )


def _print_check(check: SwitchoverCheck) -> None:
    if any(each.mode == "session" for each in check.routers):
        counts = f"{check.would_move} would move, {check.would_end} would end"
        echo(f"sessions: {counts}" + (f", {check.unknown} unknown" if check.unknown else ""))
    for cause in check.causes[:CAUSES_SHOWN]:
        who = f"{cause.user} in {cause.database}" if cause.database else cause.user
        echo(f"  {cause.count} of {who} ({cause.reason}): {cause.detail}")
    if len(check.causes) > CAUSES_SHOWN:
        echo("  `primacy sessions` lists the others")
    if check.in_transaction:
        echo(f"busy: {check.in_transaction} must finish a statement or transaction within drain_s")
    if check.emptied_tables:
        more = len(check.emptied_tables) - TABLES_SHOWN
        names = ", ".join(check.emptied_tables[:TABLES_SHOWN])
        echo(
            f"unlogged data that would be lost: {names}" + (f" and {more} more" if more > 0 else "")
        )
    for loss in check.left_behind:
        fate = "lost" if loss.harm == "destroyed" else "left behind"
        echo(f"would be {fate} in a switchover to {' or '.join(loss.missing_on)}: {loss.what}")
    outcomes = [_OUTCOMES.get(loss.harm) for loss in check.left_behind]
    for advice in dict.fromkeys([*outcomes, *(loss.remedy for loss in check.left_behind)]):
        if advice:
            echo(f"  {advice}")
    for warning in check.warnings:
        echo(f"warning: {warning}")
    echo("nothing was changed")


def _finish(routers: list[RouterAnswer], *, is_json: bool) -> None:
    """Mention routers in tcp mode, and exit with 1 if a router's answer is missing."""
    tcp = [f"{each.router}: {each.tcp_connections}" for each in routers if each.mode == "tcp"]
    if tcp and not is_json:
        echo(
            "the routers are in tcp mode, so they know no sessions, and a switchover closes their"
            f" connections to the primary (open connections at {', '.join(tcp)})"
        )
    missing = [each for each in routers if each.problem]
    for each in () if is_json else missing:
        complain(f"the answer is incomplete for the router {each.router}: {each.problem}")
    if missing:
        raise typer.Exit(1)
