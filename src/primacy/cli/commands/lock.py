"""`primacy lock` and `primacy elect`: run a command only while holding a lock or a leadership.

When renewals fail, the command gets SIGTERM and then SIGKILL before the lease can end. On Linux it
is also killed if primacy is. Processes that it starts in another session are not stopped. After a
host freeze it may run past the lease, so what it writes to must check `PRIMACY_TOKEN`.
"""

import asyncio
import shutil
import signal
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Annotated, Any, Literal, Protocol

import typer

from primacy.cli import child
from primacy.cli.commands.peer_election import USAGE, Participant, parse_peers
from primacy.cli.format import complain, complain_json
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.store_option import OpeningLocks, StoreOption, chosen_locks
from primacy.clock import Clock, SystemClock
from primacy.coordination.holding import LockOptions, hold
from primacy.errors import LeaseLost, Rejected, Unavailable

TERM_SHARE = 0.35
"""SIGTERM is sent when this fraction of the lease remains.

By then five renewals have failed, but there is still time to stop cleanly.
"""
KILL_SHARE = 0.05
"""SIGKILL is sent when this fraction of the lease remains, leaving time for it to act."""

EXIT_TERMINATED = 128 + signal.SIGTERM

TtlOption = Annotated[
    float, typer.Option("--ttl", min=1.0, max=3600.0, help="Length of the lease in seconds.")
]
CommandArgument = Annotated[list[str], typer.Argument(help="The command to run, after --.")]


class Held(Protocol):
    """A lock that is held, or an election that is won."""

    @property
    def token(self) -> int: ...
    @property
    def deadline_boottime_s(self) -> float: ...
    def guarding(self) -> AbstractAsyncContextManager[None]: ...


def lock(  # noqa: PLR0913 - one parameter per option.
    *,
    name: Annotated[str, typer.Argument(help="The lock's name.")],
    command: CommandArgument,
    ttl_s: TtlOption = 5.0,
    within_s: Annotated[
        float,
        typer.Option("--within", min=0.0, help="Seconds to wait for the lock; 0 is no limit."),
    ] = 0.0,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", "-n", help="Exit with code 1 if the lock is taken.")
    ] = False,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Acquire the lock NAME, run COMMAND, and release the lock."""
    opening = chosen_locks(store, config, "locks")
    check_program(command)
    waits_s = 0.0 if no_wait else within_s or None
    work = _locked(opening, LockOptions(name, ttl_s, waits_s), command, is_json=as_json)
    raise typer.Exit(run_until_terminated(work))


def elect(  # noqa: PLR0913 - one parameter per option.
    *,
    arguments: Annotated[
        list[str],
        typer.Argument(
            metavar="[NAME] -- COMMAND...",
            help="The election's name (omitted with --algorithm), then the command to run.",
        ),
    ],
    ttl_s: TtlOption = 5.0,
    algorithm: Annotated[
        Literal["bully", "ring"] | None,
        typer.Option(help="Elect among --peers with no store. A partition can give two leaders."),
    ] = None,
    node_id: Annotated[
        int | None, typer.Option("--id", help="This process's id in --peers. The highest wins.")
    ] = None,
    peers: Annotated[
        list[str] | None, typer.Option(help="All participants, as ID=HOST:PORT,ID=HOST:PORT,...")
    ] = None,
    timeout_s: Annotated[
        float,
        typer.Option("--timeout", help="With --algorithm: seconds of silence before an election."),
    ] = 2.0,
    is_insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow --peers on non-loopback addresses.")
    ] = False,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run COMMAND on the host that wins an election.

    If this host loses the leadership, the command is stopped and the host campaigns again. When
    the command exits, primacy exits with its code.
    """
    if algorithm is None and node_id is None and not peers:
        name, *command = arguments
        check_program(command)
        opening = chosen_locks(store, config, "elections")
        work = _elected(opening, LockOptions(name, ttl_s), command, is_json=as_json)
    elif store is not None:
        raise Rejected("--store cannot be combined with --algorithm, --id or --peers", hint=USAGE)
    elif algorithm is None or node_id is None or not peers:
        raise Rejected("--algorithm, --id and --peers must be given together", hint=USAGE)
    else:
        check_program(arguments)
        addresses = parse_peers(",".join(peers), is_insecure=is_insecure)
        work = Participant(algorithm, node_id, addresses, timeout_s, as_json).run(arguments)
    raise typer.Exit(run_until_terminated(work))


def check_program(command: list[str]) -> None:
    """Reject a command that cannot be run, before any lock is acquired for it."""
    if not command:
        raise Rejected("no command was given", hint="Write: primacy elect NAME -- COMMAND")
    if shutil.which(command[0]) is None:
        raise Rejected(
            f"{command[0]} is not an executable program", hint="Check its path and permissions."
        )


def run_until_terminated(
    work: Coroutine[Any, Any, int],
) -> int:
    try:
        return asyncio.run(work)
    except asyncio.CancelledError:
        return EXIT_TERMINATED


async def _locked(
    opening: OpeningLocks, options: LockOptions, command: list[str], *, is_json: bool
) -> int:
    child.cancel_on_sigterm()
    clock, name = SystemClock(), options.name
    async with opening as backend, hold(backend, options, clock) as held:
        _tell(f"lock {name} is held", held, is_json=is_json)
        code = await run_while_held(held, command, ttl_s=held.ttl_s, clock=clock)
    if code is None:
        raise LeaseLost(f"the lock {name} was lost and the command stopped", hint="Run it again.")
    return code


async def _elected(
    opening: OpeningLocks, options: LockOptions, command: list[str], *, is_json: bool
) -> int:
    child.cancel_on_sigterm()
    clock, name = SystemClock(), options.name
    async with opening as backend:
        while True:
            try:
                async with hold(backend, options, clock) as held:
                    _tell(f"election {name} is won", held, is_json=is_json)
                    code = await run_while_held(held, command, ttl_s=held.ttl_s, clock=clock)
            except Unavailable as error:
                complain(f"{error.what}. Retrying.")
                continue
            if code is not None:
                return code
            complain(f"lost election {name} and stopped the command. Campaigning again.")


async def run_while_held(
    held: Held, command: list[str], *, ttl_s: float, clock: Clock
) -> int | None:
    """Run the command and return its exit code, or None if it was stopped for an expiring lease.

    Cancellation stops the command before it propagates.
    """
    process = await child.start(command, held.token)

    def left_s(share: float) -> float:
        return held.deadline_boottime_s - clock.boottime_s() - share * ttl_s

    try:
        async with held.guarding():
            while left_s(TERM_SHARE) > 0:
                try:
                    async with asyncio.timeout(left_s(TERM_SHARE)):
                        return child.exit_code(await process.wait())
                except TimeoutError:
                    continue  # Check whether a renewal has moved the deadline.
    except LeaseLost:
        if process.returncode is not None:
            return child.exit_code(
                process.returncode
            )  # The command finished while this process was stalled.
        # Otherwise it is killed below, without a grace period.
    finally:
        await child.stop(process, within_s=max(0.0, left_s(KILL_SHARE)))
    return None


def _tell(what: str, held: Held, *, is_json: bool) -> None:
    """Report the acquisition on stderr, because stdout belongs to the command."""
    if is_json:
        complain_json({"detail": what, "token": held.token})
    else:
        complain(f"{what}, token {held.token}")
