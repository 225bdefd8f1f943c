"""Translates the agent's control requests into calls on the server.

Every request gets a reply. One that does not fit the current role fails with `Conflict` and changes
nothing. A request runs to completion even if the agent disconnects.

`engines/sqlite/control.py` describes each request. `Roles.lead()` returns the primary role, and
raises `Conflict` if the server is not the primary.
"""

import asyncio
import threading
from pathlib import Path
from typing import assert_never

import apsw

from primacy.engines.sqlite import control
from primacy.engines.sqlite.control import (
    Copied,
    Done,
    ErrorBranch,
    Failed,
    Reply,
    Request,
    RoleNow,
    Sum,
    Sums,
    failed,
)
from primacy.engines.sqlite.server.roles import Roles
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.server.status import StatusReporter
from primacy.engines.sqlite.storage.checksums import table_sums
from primacy.engines.sqlite.storage.file_copy import copy_database
from primacy.errors import Conflict, PrimacyError, Rejected
from primacy.model import Address, NodeId
from primacy.replication.log.record import VERSION
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.receiver import Following

type _PrimaryRequest = (
    control.BecomePrimary
    | control.Demote
    | control.SetAcks
    | control.EnableWrites
    | control.DisableWrites
    | control.Marker
    | control.Beat
    | control.Exclude
    | control.Admit
)


class ControlHandler:
    """Handles control requests on the event loop."""

    def __init__(
        self, spec: Spec, roles: Roles, showing: StatusReporter, *, secret: bytes | None
    ) -> None:
        """Without `secret`, the server cannot replicate."""
        self._spec = spec
        self._roles = roles
        self._showing = showing
        self._secret = secret
        self._copies: dict[str, threading.Event] = {}
        """The copies in progress. Setting an event cancels its copy."""

    async def answer(self, request: Request) -> Reply:
        try:
            return await self._done(request)
        except PrimacyError as error:
            return failed(error)
        except (OSError, apsw.Error) as error:
            what = f"the system refused: {type(error).__name__}: {error}"
            return Failed(
                ErrorBranch.UNAVAILABLE, what, "Check the disk for free space and errors."
            )

    async def _done(self, request: Request) -> Reply:
        """Carry out a request and return its reply."""
        match request:
            case control.Observe():
                return self._showing.shown()
            case control.Snapshot():
                return await self._snapshot(request)
            case control.Release():
                return await self._release(request.name)
            case control.TableSums():
                return await self._sums(request)
            case control.Follow():
                return await self._follow(request)
            case control.Acknowledge() | control.HoldApplier() | control.SetDelay():
                return await self._adjust_replica(request)
            case control.Rest() | control.Drain() | control.Cut() | control.Rewind():
                return await self._move(request)
            case _:
                return await self._primary_request(request)

    # Log and replica requests

    async def _move(
        self, request: control.Rest | control.Drain | control.Cut | control.Rewind
    ) -> Done:
        """Stop replication, or change how far the log or the database goes."""
        roles = self._roles
        match request:
            case control.Rest():
                return Done((await roles.rest()).index)
            case control.Drain():
                return Done((await roles.drain(within_s=request.within_s)).index)
            case control.Cut():
                return Done((await roles.cut(request.after)).index)
            case control.Rewind():
                return Done((await roles.rewind(request.to)).index)
            case _:
                assert_never(request)

    async def _adjust_replica(
        self, request: control.Acknowledge | control.HoldApplier | control.SetDelay
    ) -> Done:
        if isinstance(request, control.Acknowledge):
            self._roles.acknowledge(wanted=request.wanted)
        elif isinstance(request, control.SetDelay):
            self._roles.set_delay(request.delay_s)
        elif self._roles.replica is None:
            raise Conflict(f"{self._spec.node} is not a replica", hint="Observe, then decide.")
        else:
            await self._roles.replica.hold(request.until, request.for_s)
        return Done()

    async def _follow(self, request: control.Follow) -> Done:
        if self._secret is None:
            raise Rejected(
                "this server has no replication port or cluster secret",
                hint="Give the server a pull address.",
            )
        following = Following(
            cluster=self._spec.cluster,
            secret=self._secret,
            node=NodeId(self._spec.node),
            incarnation=request.incarnation,
            epoch=request.epoch,
            upstream=request.upstream,
            log_version=VERSION,
        )
        await self._roles.follow(
            following,
            address_in(request.upstream_address),
            leader=request.primary_address,
            acknowledge=request.acknowledge,
            apply_until=request.apply_until,
        )
        return Done()

    # Primary requests

    async def _primary_request(self, request: _PrimaryRequest) -> Done:
        roles = self._roles
        match request:
            case control.BecomePrimary():
                return Done(await roles.become_primary(request.epoch))
            case control.Demote():
                await roles.demote(request.index)
            case control.EnableWrites():
                roles.lead().enable_writes()
            case control.DisableWrites():
                return Done(await roles.lead().disable_writes(within_s=request.within_s))
            case control.Marker():
                return Done(await roles.lead().marker())
            case control.Beat():
                return Done(await roles.lead().beat())
            case _:
                self._count(request)
        return Done()

    def _count(self, request: control.SetAcks | control.Exclude | control.Admit) -> None:
        """Change which acknowledgements count, or how many are required."""
        primary_role = self._roles.lead()
        match request:
            case control.SetAcks(acks=acks, ack_on=ack_on):
                if acks < 0:
                    raise Rejected(f"acks = {acks} is negative", hint="Ask for 0 or more.")
                asked = Requirement(acks=acks, ack_on=ack_on)
                primary_role.require(asked, may_release=request.may_release)
            case control.Exclude():
                primary_role.exclude(request.node)
            case control.Admit():
                primary_role.admit(request.node)
            case _:
                assert_never(request)

    # Copies and checksums

    async def _snapshot(self, request: control.Snapshot) -> Copied:
        into = Path(request.path)
        if into.name != request.name or not into.is_absolute():
            raise Rejected(
                f"the copy {request.name!r} cannot be made at {request.path!r}",
                hint="Give an absolute path that ends in the copy's name.",
            )
        if self._roles.now is RoleNow.RESTING:
            raise Conflict(
                f"{self._spec.node} is not replicating, so its data may have diverged",
                hint="Use the primary or a connected replica.",
            )
        if request.name in self._copies:
            raise Conflict(f"the copy {request.name} is being made", hint="Wait, or release it.")
        self._copies[request.name] = stop = threading.Event()

        def copy() -> Copied:
            made = copy_database(
                self._roles.log,
                self._spec.storage,
                database_path=self._spec.database_path,
                into=into,
                bytes_per_s=request.bytes_per_s,
                stop=stop,
            )
            return Copied(point=made.point, gtids=made.gtids, size_bytes=made.size_bytes)

        try:
            return await asyncio.to_thread(copy)
        finally:
            del self._copies[request.name]

    async def _release(self, name: str) -> Done:
        stop = self._copies.get(name)
        if stop is not None:
            stop.set()
        if name in self._roles.log.holds:
            await asyncio.to_thread(self._roles.log.release, name)
        return Done()

    def release_copies(self) -> None:
        """Cancel all copies in progress, at shutdown."""
        for stop in self._copies.values():
            stop.set()

    async def _sums(self, request: control.TableSums) -> Sums:
        path, settings = self._spec.database_path, self._spec.storage
        result = await asyncio.to_thread(table_sums, path, settings, request.tables)
        if request.at and result.point.index != request.at:
            raise Conflict(
                f"checksums were requested at record {request.at}, but {result.point.index}"
                " is applied",
                hint="Follow with a limit, and wait until it is reached.",
            )
        sums = tuple(
            Sum(table=each.table, rows=each.rows, digest=each.digest) for each in result.sums
        )
        return Sums(point=result.point, sums=sums)


def address_in(text: str) -> Address:
    """Parse HOST:PORT, where HOST may be in brackets."""
    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise Rejected(
            f"{text!r} is not HOST:PORT", hint="Give the upstream's replication address."
        )
    return Address(host, int(port))
