"""The client requests that a store member receives, and the effects that it returns."""

from dataclasses import dataclass

import msgspec

from primacy.consensus import machine
from primacy.consensus.machine import (
    Excluded,
    Install,
    LeaderChanged,
    Persist,
    Send,
    SendSnapshot,
    SnapshotMeta,
)
from primacy.consensus.raft.messages import Message
from primacy.coordination.api import LeaseId, Range, WatchBatch
from primacy.coordination.embedded.commands import Answer, OpenSession, Write

# ---- requests -------------------------------------------------------------------------------


class Read(msgspec.Struct, frozen=True, tag=True):
    op: Range
    is_serializable: bool = False
    """Whether to read this member's possibly stale state, which needs no leader."""
    cluster_id: str | None = None
    """If given, a member with another cluster id refuses the read."""


class RenewLease(msgspec.Struct, frozen=True, tag=True):
    lease: LeaseId


class ReadStatus(msgspec.Struct, frozen=True, tag=True):
    pass


RequestBody = Read | RenewLease | ReadStatus | OpenSession | Write


class ClientRequest(msgspec.Struct, frozen=True):
    """A client's request. The host assigns a unique `request_id`, which `Reply` returns."""

    request_id: int
    body: RequestBody


# ---- effects --------------------------------------------------------------------------------


class Reply(msgspec.Struct, frozen=True):
    request_id: int
    body: Answer


class Changes(msgspec.Struct, frozen=True):
    """A revision was applied, and the host must notify the watches."""

    batch: WatchBatch


@dataclass(frozen=True, slots=True)
class Replaced:
    """A snapshot has replaced the state, so watches may have missed changes."""


@dataclass(frozen=True, slots=True)
class SnapshotDue:
    """The host must `freeze` before the next step, save the result and deliver `SnapshotSaved`."""

    meta: SnapshotMeta


MemberEvent = machine.Event[Message] | ClientRequest
MemberEffect = (
    Send[Message]
    | Persist
    | SendSnapshot
    | Install
    | LeaderChanged
    | Excluded
    | Reply
    | Changes
    | Replaced
    | SnapshotDue
)
