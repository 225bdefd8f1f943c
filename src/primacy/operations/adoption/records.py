"""The state of an adoption: a private file on each node, and records in the store.

`primacy adopt` moves a running server, the *source*, into a new cluster. Each data node gets a copy
of it, and replicates from it until the *cutover*, when the cluster takes over. The command leads
the nodes through the cutover with one `Request` at a time, and each node answers with a
`NodeReport`.
"""

from pathlib import Path
from typing import Literal

import msgspec

from primacy.config import Config
from primacy.coordination.api import Store
from primacy.errors import Corrupt
from primacy.operations.adoption import STATE_NAME
from primacy.operations.adoption.api import SourceUrl
from primacy.replication.records import PREFIX

REQUEST_KEY = f"{PREFIX}adoption/request"
REPORTS_PREFIX = f"{PREFIX}adoption/nodes/"
LOCK_PREFIX = f"{PREFIX}adoption/lock/"


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a node's complete copy. It contains the source's password."""

    format: Literal[1] = 1
    id: str
    url: SourceUrl
    source_identity: str
    """Distinguishes the source from other servers, whatever its address."""
    replicas: tuple[str, ...] = ()
    """The source's replicas at the time of the copy. They may be disconnected at the cutover."""


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """What the command asks of the nodes. Unless it is a commit, it expires with the command."""

    id: str
    phase: Literal["catch-up", "finish", "commit"]
    """`catch-up`: reach `position` and keep following. `finish`: stop at `position`, where the
    source's writes have ended. `commit`: make the copy the node's data."""
    position: str
    """A position in the source's log, in the engine's own notation."""
    source_identity: str
    copies: tuple[str, ...] = ()
    """In a commit, the ids of the copies that were verified."""


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's progress."""

    copy: str = ""
    """The id of the node's `Copy`."""
    position: str = ""
    """The source's position up to which the copy is complete."""
    fulfilled: str = ""
    """The id of the request that the node has fulfilled."""
    error: str = ""


def state_file(config: Config, node: str) -> Path:
    return config.state_dir(node) / STATE_NAME


def read_copy(config: Config, node: str) -> Copy | None:
    """Return the description of the node's copy, or None if it has no complete one."""
    path = state_file(config, node)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Copy)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise Corrupt(
            f"cannot read {path}: {error}", hint="Delete it and run `primacy adopt` again."
        ) from error


async def read_request(store: Store) -> Request | None:
    items = (await store.range(REQUEST_KEY)).items
    return msgspec.json.decode(items[0].value, type=Request) if items else None


async def read_reports(store: Store, config: Config) -> dict[str, NodeReport]:
    """Return the last report of every data node."""
    items = (await store.range(REPORTS_PREFIX, is_prefix=True)).items
    reports = {item.key: msgspec.json.decode(item.value, type=NodeReport) for item in items}
    no_report = NodeReport(error="it has no copy or has not started")
    return {node: reports.get(REPORTS_PREFIX + node, no_report) for node in config.data_nodes}
