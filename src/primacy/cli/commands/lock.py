"""`primacy lock` and `primacy elect`: run a command only while holding a lock or a leadership.

When renewals fail or primacy itself does, all of the command's processes get SIGTERM and then
SIGKILL before the lease can end. After a host freeze they may run past the lease, so what they
write to must check `PRIMACY_TOKEN`.

`PRIMACY_TOKEN` is the fencing token, which grows with each holder. *Leftovers* are the processes
that remain when the command itself has exited. In `LockOptions`, a `timeout_s` of None waits for
ever, and 0 does not wait.
"""

import asyncio
import os
import socket
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import typer

from primacy.cli.child import GRACE_S, TOKEN_VARIABLE, Command, announce, check_program
from primacy.cli.command_line import RunsCommand
from primacy.cli.commands.peer_election import USAGE, Participant, parse_peers
from primacy.cli.format import printable
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.signals import run_until_terminated
from primacy.cli.store_option import OpeningLocks, StoreOption, chosen_locks
from primacy.clock import SystemClock
from primacy.coordination.acquisition import FIRST_CONTACT_S
from primacy.coordination.holding import HeldLock, LockOptions, hold
from primacy.coordination.lock_backend import LockBackend
from primacy.engines.guard.command import Leftovers
from primacy.errors import Conflict, LeaseLost, OutcomeUnknown, Rejected, Unavailable
from primacy.runtime.processes import ProcessName, family, own_name, process_start_time

COMMAND_CLASS = RunsCommand

TERM_SHARE = 0.35
"""SIGTERM is sent when this fraction of the lease remains.

By then five renewals have failed, but there is still time to stop cleanly.
"""
KILL_SHARE = 0.05
"""SIGKILL is sent when this fraction of the lease remains, leaving time for it to act."""
BROKEN_GRACE_S = 1.0
"""The time between SIGTERM and SIGKILL when the service reports that the lock is gone."""
GRACE_MAX_S = 86_400.0

TtlOption = Annotated[
    float, typer.Option("--ttl", min=1.0, max=3600.0, help="Length of the lease in seconds.")
]
CommandArgument = Annotated[list[str], typer.Argument(help="The command to run, after --.")]


def _checked_grace(grace_s: float | None) -> float | None:
    if grace_s is not None and not 0 <= grace_s <= GRACE_MAX_S:
        raise typer.BadParameter(f"use 0 to {GRACE_MAX_S:g} seconds")
    return grace_s


GraceOption = Annotated[
    float | None,
    typer.Option(
        "--grace",
        callback=_checked_grace,
        help="Seconds between SIGTERM and SIGKILL when the command is stopped. `lock` and `cron`"
        " also wait this long for processes that the command leaves behind."
        " The default is 10, or the lease if that is longer.",
    ),
]


def lock(  # noqa: PLR0913 - one parameter per option.
    *,
    name: Annotated[str, typer.Argument(help="The lock's name.")],
    command: CommandArgument,
    ttl_s: TtlOption = 5.0,
    timeout_s: Annotated[
        float | None,
        typer.Option("--timeout", min=0.0, help="Seconds to wait for the lock; 0 does not wait."),
    ] = None,
    within_s: Annotated[
        float, typer.Option("--within", min=0.0, help="Like --timeout, except that 0 is no limit.")
    ] = 0.0,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", "-n", help="Do not wait if the lock is taken.")
    ] = False,
    conflict_exit_code: Annotated[
        int,
        typer.Option(
            "--conflict-exit-code",
            "-E",
            min=0,
            max=255,
            help="The exit code if the lock is taken, with --no-wait or a time limit.",
        ),
    ] = 1,
    leave_running: Annotated[
        bool,
        typer.Option(
            "--close",
            "-o",
            help="Release the lock when the command exits, and leave its other processes running.",
        ),
    ] = False,
    grace_s: GraceOption = None,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Acquire the lock NAME, run COMMAND, and release the lock."""
    opening = chosen_locks(store, config, "locks")
    check_program(command)
    if timeout_s is None:
        timeout_s = within_s or None
    waits_s = 0.0 if no_wait else timeout_s
    leftovers = Leftovers.LEAVE if leave_running else Leftovers.AWAIT
    job = _Job(LockOptions(name, ttl_s, waits_s), command, grace_s, as_json, leftovers)
    work = _locked(opening, job, conflict_exit_code)
    raise typer.Exit(run_until_terminated(work, child_has_keyboard=Command.any_is_running))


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
    grace_s: GraceOption = None,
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
        work = _elected(opening, _Job(LockOptions(name, ttl_s), command, grace_s, as_json))
    elif store is not None:
        raise Rejected("--store cannot be combined with --algorithm, --id or --peers", hint=USAGE)
    elif algorithm is None or node_id is None or not peers:
        raise Rejected("--algorithm, --id and --peers must be given together", hint=USAGE)
    else:
        check_program(arguments)
        addresses = parse_peers(",".join(peers), is_insecure=is_insecure)
        work = Participant(algorithm, node_id, addresses, timeout_s, as_json).run(
            arguments, grace_s
        )
    raise typer.Exit(run_until_terminated(work, child_has_keyboard=Command.any_is_running))


@dataclass(frozen=True, slots=True)
class _Job:
    options: LockOptions
    argv: list[str]
    grace_s: float | None
    is_json: bool
    leftovers: Leftovers = Leftovers.STOP

    async def run(self, backend: LockBackend, announcement: str) -> int | str:
        """Run the command under the lock. Return its exit code, or why it had to be stopped."""
        await self._refuse_nesting(backend)
        default_s = max(GRACE_S, self.options.ttl_s)
        grace_s = default_s if self.grace_s is None else self.grace_s
        command = Command(self.argv, grace_s=grace_s, leftovers=self.leftovers)
        # `extend` is called with the lease's new end after each renewal.
        held: HeldLock[asyncio.Event] | None = None

        def extend(deadline_s: float) -> None:
            if held is not None:
                command.set_deadline(
                    term_at_s=deadline_s - TERM_SHARE * held.ttl_s,
                    kill_at_s=deadline_s - KILL_SHARE * held.ttl_s,
                )

        options = replace(self.options, on_lost=lambda _: command.stop(BROKEN_GRACE_S))
        async with hold(backend, options, SystemClock(), on_extended=extend) as acquired:
            held = acquired
            extend(held.deadline_boottime_s)
            self._announce(announcement, held.token)
            code = await command.run({TOKEN_VARIABLE: str(held.token)})
            if code is not None:
                return code
            return held.lost_reason or held.keeper.obstacle or "its lease was not renewed in time"

    async def _refuse_nesting(self, backend: LockBackend) -> None:
        """Do not wait for ever for a `primacy lock` that is waiting for this process."""
        name = self.options.name
        is_inner = TOKEN_VARIABLE in os.environ  # noqa: TID251 - it is not a setting.
        if self.options.timeout_s is not None or not is_inner:
            return
        backend.check_name(name)
        with suppress(Unavailable, OutcomeUnknown, ValueError, OSError):
            holder = await backend.holder(name)
            # A holder describes itself as HOST:PID.
            host, _, pid = (holder.value if holder else "").rpartition(":")
            outer = ProcessName(int(pid), process_start_time(int(pid)) or 0)
            is_below = outer != own_name() and own_name() in family(outer, with_session=False)
            if host == socket.gethostname() and is_below:
                raise Conflict(
                    f"this command already runs under {printable(name)}",
                    hint="Locks are not re-entrant.",
                )

    def _announce(self, what: str, token: int) -> None:
        """Report the acquisition on stderr, because stdout belongs to the command."""
        if self.is_json:
            announce({"detail": what, "token": token})
        else:
            announce(f"{what}, token {token}")


async def _locked(opening: OpeningLocks, job: _Job, conflict_exit_code: int) -> int:
    """Run the command once under the lock, and return the exit code.

    That is `conflict_exit_code` if the lock stays taken. Raises `LeaseLost` if the lock is lost.
    """
    name = printable(job.options.name)
    async with opening as backend:
        try:
            outcome = await _run_locked(job, backend, f"lock {name} is held")
        except Conflict as error:
            if job.options.timeout_s is None:
                raise
            announce(str(error))
            return conflict_exit_code
    if isinstance(outcome, str):
        what = f"the lock {name} was lost and the command stopped: {outcome}"
        hint = "Run it again, unless someone has taken the lock away with `primacy locks break`."
        raise LeaseLost(what, hint=hint)
    return outcome


async def _run_locked(job: _Job, backend: LockBackend, announcement: str) -> int | str:
    """Run the job, and try once more without waiting if the store did not answer in a short wait.

    Such a wait can end before the store's first answer, which says nothing about the lock.
    """
    try:
        return await job.run(backend, announcement)
    except Unavailable:
        if not 0 < (job.options.timeout_s or 0) < FIRST_CONTACT_S:
            raise
    return await replace(job, options=replace(job.options, timeout_s=0)).run(backend, announcement)


async def _elected(opening: OpeningLocks, job: _Job) -> int:
    """Campaign and run the command, again after each loss, until it exits by itself."""
    name = printable(job.options.name)
    async with opening as backend:
        while True:
            try:
                outcome = await job.run(backend, f"election {name} is won")
            except Unavailable as error:
                announce(f"{error.what}. Retrying.")
                continue
            if isinstance(outcome, int):
                return outcome
            announce(f"lost election {name} and stopped the command: {outcome}. Campaigning again.")
