"""Derives the current role of this node's database, for the role-change hook. No I/O."""

from dataclasses import dataclass
from typing import Literal

from primacy.cluster.view import View
from primacy.engines.api import ServerState
from primacy.model import Epoch, NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class RoleSeen:
    role: Literal["primary", "replica", "none"]
    """`none` if the server is down or between roles."""
    epoch: Epoch
    primary: NodeId | None
    """The primary of `epoch`."""


def role_of(view: View) -> RoleSeen:
    """Return primary once writes are enabled, or replica once it follows the current epoch."""
    record = view.store.primary
    if record is None:
        return RoleSeen(role="none", epoch=view.store.epoch, primary=None)
    is_running = view.engine.state is ServerState.RUNNING
    is_open = view.page.state == "open" and view.page.epoch == record.epoch
    is_following = (
        view.engine.following_epoch == record.epoch and view.engine.replication.upstream is not None
    )
    if record.node == view.node and is_running and is_open and not view.engine.is_read_only:
        return RoleSeen(role="primary", epoch=record.epoch, primary=record.node)
    if record.node != view.node and is_running and is_following:
        return RoleSeen(role="replica", epoch=record.epoch, primary=record.node)
    return RoleSeen(role="none", epoch=record.epoch, primary=record.node)
