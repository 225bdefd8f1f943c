"""Checks a source, and creates or discards the copies of the nodes on this host.

The *source* is the running server that `primacy adopt` moves into the cluster. Each node's copy
lies in its `incoming` directory, and counts only once its state file has been written.
"""

import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

from primacy.config import Config
from primacy.engines.layout import Layout
from primacy.engines.seed import Report, copy_tree
from primacy.errors import PrimacyError, Rejected
from primacy.model import NodeId
from primacy.node.adapter import adapter_for
from primacy.operations.adoption.api import Finding, Source, about_replicas
from primacy.operations.adoption.records import Copy, read_copy, state_file
from primacy.runtime.files import (
    free_bytes,
    lock_directory,
    make_open_folder,
    replace_file,
    sync_directory,
    sync_file,
)
from primacy.runtime.threads import to_its_end

_NEW_CLUSTER = "Give a new directory with --dir, or a new configuration from `primacy init`."


def check(source: Source, nodes: list[NodeId], backup: Path | None) -> list[Finding]:
    """Return what must or should change before `nodes` can copy the source. Blocks."""
    config = source.config
    if config.cluster.engine != source.url.engine:
        raise Rejected(
            f"the cluster in {config.directory} runs {config.cluster.engine},"
            f" not {source.url.engine}",
            hint=_NEW_CLUSTER,
        )
    if program_problems := list(adapter_for(config).program_problems(config)):
        return [Finding(f"{each.key} {each.value}", each.rule) for each in program_problems]
    findings = [*source.findings(), *source.copy_findings(backup)]
    # A seed is the data from `primacy init --from`.
    if config.cluster.seed or any(any(config.state_dir(node).glob("data/*")) for node in nodes):
        findings.append(
            Finding(f"the cluster in {config.directory} already has data", _NEW_CLUSTER)
        )
    if any(each.is_blocking for each in findings):
        return findings
    findings += about_replicas(source.replicas(), is_cutover=False)
    copies = [copy for node in nodes if (copy := read_copy(config, node))]
    if any(copy.source_identity != source.identity() for copy in copies):
        findings.append(Finding("another server is being adopted", "Run `primacy adopt --cancel`."))
    needed_bytes = source.size_bytes() * (len(nodes) - len(copies))
    # The directories may not exist yet, so take the nearest one above them that does.
    disk = next(filter(Path.exists, Layout(config.state_dir(nodes[0])).incoming.absolute().parents))
    if free_bytes(disk) < needed_bytes:
        findings.append(
            Finding(f"{disk} has too little space", f"Provide {needed_bytes >> 20} MB.")
        )
    return findings


async def make_copies(
    source: Source, nodes: list[NodeId], backup: Path | None, report: Report
) -> None:
    """Give each of the stopped `nodes` a copy, reading the source once. A failure leaves none."""
    config = source.config
    identity = await to_its_end(source.identity)
    replicas = tuple(await to_its_end(source.replicas))
    first, *others = (Layout(config.state_dir(node)).incoming for node in nodes)
    with _locked(config, nodes):
        await to_its_end(_delete_copies, config, nodes)
        first.mkdir(mode=0o700)
        try:
            await source.copy(nodes, backup, report)
            owner = await to_its_end(_sync_tree, first)
            for other in others:
                await to_its_end(copy_tree, first, other, owner=owner, report=report)
        except BaseException:
            _delete_copies(config, nodes)
            with suppress(PrimacyError):
                source.release(nodes)
            raise
        for node in nodes:
            copy = Copy(
                id=secrets.token_hex(8), url=source.url, source_identity=identity, replicas=replicas
            )
            replace_file(state_file(config, node), [msgspec.json.encode(copy)])


def discard_copies(config: Config, nodes: list[NodeId]) -> None:
    """Delete the copies of stopped nodes."""
    with _locked(config, nodes):
        _delete_copies(config, nodes)


@contextmanager
def _locked(config: Config, nodes: list[NodeId]) -> Iterator[None]:
    with ExitStack() as stack:
        for node in nodes:
            make_open_folder(config.state_dir(node))
            stack.callback(os.close, lock_directory(config.state_dir(node)))
        yield


def _delete_copies(config: Config, nodes: list[NodeId]) -> None:
    for node in nodes:
        state_file(config, node).unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            shutil.rmtree(Layout(config.state_dir(node)).incoming)


def _sync_tree(root: Path) -> tuple[int, int]:
    """Make a directory durable, and return its owner's user id and group id."""
    for path in (*root.rglob("*"), root):
        (sync_directory if path.is_dir() else sync_file)(path)
    return root.stat().st_uid, root.stat().st_gid
