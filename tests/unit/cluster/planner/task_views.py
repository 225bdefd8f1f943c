"""Builds the views in which an operator's task is planned."""

from dataclasses import replace
from typing import Any  # A table row overrides any field of the view.

from tests.unit.cluster.situations import (
    INC,
    B,
    record,
    replica,
    store,
)

from primacy.model import Revision
from primacy.replication.records import NodeTask

LIVES = {"reinit": INC[B], "restart-database": "7", "restart-agent": "life-1"}


def asked(kind: Any, *, of: str = "", node: Any = B, **more: Any) -> Any:
    task = NodeTask(request_id="x", node=node, kind=kind, of=of or LIVES[kind])
    fields = {"primary": record(), "tasks": {node: task}, "task_mods": {node: Revision(9)}}
    return store(**fields | more)


def loud(**more: Any) -> Any:
    return replace(replica().engine, **more)
