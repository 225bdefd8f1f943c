"""Keeps this host's configuration file equal to the one published in the store.

The file is replaced only if the change was made from it, or has a newer node list, and only by a
valid file that a running cluster can apply and that passes this host's checks. The old file is kept
with the suffix `.previous`. Each node reports its file in a `ConfigSeen` record and retries after a
problem. Nothing is restarted here.

Files are compared by their digests. The published `ConfigRecord` may replace the file `base`, from
which it was made, and the `earlier` ones that absent nodes may still have.
"""

import asyncio
import contextlib
import errno
import fcntl
import math
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.config import Config, Problem, parse
from primacy.config.changes import changes, digest, is_moved, refusals
from primacy.config.live import adopt_live_settings, adopt_nodes, adopt_sites
from primacy.config.loader import parse_toml, syntax_problem
from primacy.coordination.api import Put, Store, Txn
from primacy.engines.trust import check_loadable
from primacy.errors import PrimacyError, Rejected
from primacy.model import NodeId, Revision
from primacy.operations.config_check.exchange import Checker
from primacy.operations.config_check.records import UNFIT, needs_check
from primacy.replication.records import (
    CONFIG_KEY,
    CONFIG_SEEN_PREFIX,
    ConfigRecord,
    ConfigSeen,
    decoded,
    encoded,
    node_key,
)
from primacy.runtime.files import replace_file
from primacy.telemetry import Event, Sink, Value
from primacy.textfile import read_text

RETRY_S = 1.0
LOOK_AGAIN_AFTER_S = 2.0
"""The retry interval while this host cannot apply the published file."""
CHECK_AGAIN_AFTER_S = 10.0
FILE_POLL_S = 1.0
ROUTER_POLL_S = 0.5
PREVIOUS = ".previous"
APPROVED = ".approved"
"""The suffix of the copy by which `primacy deploy` approves a file; see `config/changes.py`."""
LOCK_TRIES = 100
LOCK_PAUSE_S = 0.02
"""Enough for the few nodes of one machine, which each hold the lock for milliseconds."""


class ConfigSync:
    """Follows the published configuration. Every agent, including a witness, calls `run`."""

    def __init__(
        self, path: Path, node: NodeId, instance: str, *, store: Store, clock: Clock, events: Sink
    ) -> None:
        """`instance` names this process."""
        self._path = path
        self._node = node
        self._instance = instance
        self._store = store
        self._clock = clock
        self._events = events
        self._running = _digest_at(path)
        """The digest of the file whose settings the agent uses."""
        self._reported: ConfigSeen | None = None
        self.follow: Callable[[ConfigRecord], Awaitable[bool]] | None = None
        """Applies a change of nodes. Returns whether the agent now runs with the stored file."""
        self.config: Config | None = None
        """The agent's configuration, which takes over at once what needs no restart."""
        self.on_adopted: Callable[[], Awaitable[bool]] | None = None
        """Passes such settings on to the node's other processes. Returns whether it could."""
        self.is_router_current: Callable[[], Awaitable[bool]] | None = None
        """Returns whether the node's router listens with the agent's settings."""
        self._adopted = ""
        """The digest of a file whose settings the agent has taken, but has yet to pass on."""
        self._checker = Checker(path, node, store, clock, partial(_needs_check, path))
        self._failed_check = ("", -math.inf, "")
        """The digest of the last file that failed the checks, when, and why."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._checker.run())
            await self._follow_file()

    async def _follow_file(self) -> None:
        while True:
            try:
                found = await self._store.range(CONFIG_KEY)
                record = decoded(ConfigRecord, found.items[0].value) if found.items else None
                problem = "" if record is None else await self._apply(record)
                seen = await self._report(problem, version=0 if record is None else record.version)
                within_s = LOOK_AGAIN_AFTER_S if problem else None
                await self._wait_for_change(
                    Revision(found.revision + 1),
                    within_s=ROUTER_POLL_S if seen.is_router_pending else within_s,
                )
            except (PrimacyError, msgspec.ValidationError) as error:
                self._reported = None
                self._events(Event("config-not-followed", {"reason": str(error)}))
                await self._clock.sleep(RETRY_S)

    async def _wait_for_change(self, revision: Revision, *, within_s: float | None) -> None:
        """Wait until the record changes or `within_s` has passed.

        The timeout allows a retry, since disk space may have been freed or a conflicting file
        corrected.
        """
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(within_s),
                self._store.watch(CONFIG_KEY, from_revision=revision) as batches,
            ):
                async for batch in batches:
                    if batch.changes:  # An empty batch only reports progress.
                        return

    async def _apply(self, record: ConfigRecord) -> str:
        """Apply the record. Return the reason for a failure, or an empty string.

        This follows any change of nodes, runs this host's checks and replaces the file. The agent
        then adopts the new settings if they need no restart, and passes them on.
        """
        try:
            if self.follow is not None and await self.follow(record):
                self._running = record.digest
            is_new = False
            problem = await self._host_problem(record)
            if not problem:
                is_new, problem = await asyncio.to_thread(take_over, self._path, record)
        except OSError as error:
            is_new = False
            problem = f"{self._path} cannot be written: {error.strerror}"
        fields: dict[str, Value] = {"version": record.version, "path": str(self._path)}
        if problem and (self._reported is None or problem != self._reported.problem):
            self._events(Event("config-not-applied", fields | {"reason": problem}))
        elif is_new:
            self._events(Event("config-applied", fields))
        if not problem and self.config is not None and self._running != record.digest:
            newer = parsed(record.text, self.config.directory)[0]
            is_same = newer is not None and not changes(self.config, newer)
            if is_same or (newer is not None and adopt_live_settings(self.config, newer)):
                self._adopted = record.digest
            if self._adopted == record.digest:
                if self.on_adopted is not None and not await self.on_adopted():
                    return "the list of allowed clients cannot be written"
                self._running, self._adopted = record.digest, ""
        return problem

    async def _host_problem(self, record: ConfigRecord) -> str:
        """Run the checks that this node missed, because it was away when the file was applied."""
        failed_digest, at_s, reason = self._failed_check
        if failed_digest == record.digest and self._clock.now_s() - at_s < CHECK_AGAIN_AFTER_S:
            return reason
        is_due = await asyncio.to_thread(_digest_at, self._path) in (record.base, *record.earlier)
        if not is_due or not await asyncio.to_thread(_needs_check, self._path, record.text):
            return ""
        if not (problems := await self._checker.problems_of(record.text)):
            return ""
        reason = UNFIT + "; ".join(map(str, problems))
        self._failed_check = (record.digest, self._clock.now_s(), reason)
        return reason

    async def _report(self, problem: str, *, version: int) -> ConfigSeen:
        """Publish which file this host has, and with which one its agent runs.

        `version` is that of the published record, or 0 if there is none. The router is then not
        asked, since only `config apply` needs its state.
        """
        is_current = self.is_router_current if version else None
        seen = ConfigSeen(
            node=self._node,
            file=await asyncio.to_thread(_digest_at, self._path),
            running=self._running,
            agent=self._instance,
            problem=problem,
            version=version,
            is_router_pending=is_current is not None and not await is_current(),
        )
        if seen != self._reported:
            key = node_key(CONFIG_SEEN_PREFIX, self._node)
            await self._store.txn(Txn(then=(Put(key, encoded(seen)),)))
            self._reported = seen
        return seen


def _needs_check(path: Path, text: str) -> bool:
    """Whether `text` must be checked on this host before it replaces the file at `path`.

    Unreadable files and changes of nodes are left to `take_over`.
    """
    with contextlib.suppress(Rejected):
        before, after = (parsed(each, path.parent)[0] for each in (read_text(path), text))
        if before is not None and after is not None:
            if after.cluster.nodes_version != before.cluster.nodes_version:
                return False
            return needs_check(changes(before, after))
    return False


def take_over(path: Path, record: ConfigRecord) -> tuple[bool, str]:
    """Write the published file.

    Blocks, and raises `OSError`. Returns whether the file was replaced, and the reason if it was
    refused.
    """
    with _directory_lock(path.parent):
        return _take_over(path, record)


@contextlib.contextmanager
def _directory_lock(folder: Path) -> Iterator[None]:
    """Lock the folder, because nodes on one machine share a file and update it at the same time.

    The wait is limited: any user who can read the folder can lock it, and an exiting agent waits
    for this thread.
    """
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for _ in range(LOCK_TRIES):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                threading.Event().wait(LOCK_PAUSE_S)
        else:
            raise OSError(errno.EWOULDBLOCK, f"another process holds a lock on {folder}")
        yield
    finally:
        os.close(descriptor)


def _take_over(path: Path, record: ConfigRecord) -> tuple[bool, str]:
    try:
        local_text = read_text(path)
    except Rejected as error:
        return False, error.what
    # This host has the file already.
    if digest(local_text) == record.digest == digest(record.text):
        return False, ""
    before = parsed(local_text, path.parent)[0]
    # This is a pair of the new configuration, or None, and its problems.
    after = parsed(record.text, path.parent)
    # A newer node list replaces the file whatever it was made from.
    has_nodes = before is not None and is_node_change(before, record)
    if digest(local_text) not in (record.base, *record.earlier) and not has_nodes:
        return False, (
            f"{path} is not the file that the change was made from, so it was not replaced."
            " Compare it with the other hosts' files and apply again"
        )
    problems = after[1]
    if before is not None and after[0] is not None:
        is_trusted = is_approved(path, record.text)
        problems += refusals(before, after[0], allow_nodes=has_nodes, is_approved=is_trusted)
        problems += untrusted_code(before, after[0])
    if before is None or after[0] is None or problems or digest(record.text) != record.digest:
        return False, "; ".join(map(str, problems)) or "the text or the file cannot be read"
    replace_config(path, record.text)
    return True, ""


def is_approved(path: Path, text: str) -> bool:
    """Whether the administrator of this host has allowed `text` to replace the file at `path`."""
    with contextlib.suppress(Rejected):
        return read_text(path.with_name(path.name + APPROVED)) == text
    return False


def untrusted_code(before: Config | None, after: Config) -> list[Problem]:
    """Find SQL functions that root would load from a file that another user can change.

    Those that `before` has already are left out.
    """

    def files(config: Config) -> set[tuple[str, str]]:
        modules = {("functions", each) for each in config.sql_functions if each.endswith(".py")}
        libraries = product(config.sql_extensions, ("", ".so"))  # SQLite tries both names.
        return modules | {("extensions", name + suffix) for name, suffix in libraries}

    problems = []
    known, current = (files(before), before) if before else (set(), after)
    for key, name in sorted(files(after) - known) if os.geteuid() == 0 else ():
        try:
            for node in current.members:
                check_loadable(Path(name), current.state_dir(node), _owner_of(current.directory))
        except (Rejected, OSError, ValueError) as error:
            problems.append(Problem(f"sqlite.{key}", repr(name), str(error)))
    return problems


def _owner_of(directory: Path) -> int:
    return directory.stat().st_uid if directory.exists() else 0


def is_node_change(config: Config, record: ConfigRecord) -> bool:
    """Whether the stored file has a newer node list than `config`."""
    stored = parsed(record.text, config.directory)[0]
    return stored is not None and stored.cluster.nodes_version > config.cluster.nodes_version


async def adopted_node_changes(
    config: Config, path: Path, node: NodeId, clock: Clock
) -> AsyncIterator[None]:
    """For processes beside the agent: adopt each newer node list in the file, then yield.

    A list that removes or moves this node is skipped. A change of locations alone does not yield.
    """
    seen = ""
    while True:
        newer = None
        with contextlib.suppress(PrimacyError):
            text = await asyncio.to_thread(read_text, path)
            if text != seen:
                newer = parsed(text, config.directory)[0]
                seen = text
        if (
            newer is not None
            and newer.cluster.nodes_version > config.cluster.nodes_version
            and node in newer.nodes
            and not is_moved(config, newer, node)
        ):
            adopt_nodes(config, newer)
            yield
        elif newer is not None:
            adopt_sites(config, newer)
        await clock.sleep(FILE_POLL_S)


def parsed(text: str, directory: Path) -> tuple[Config | None, list[Problem]]:
    """Return the configuration in `text`, or None if there is none, and all its problems."""
    try:
        return parse(parse_toml(text), directory)
    except (ValueError, RecursionError) as error:
        return None, [syntax_problem(text, error)]


def _digest_at(path: Path) -> str:
    """Return a file's digest, or empty if it is unreadable, which must not stop the agent."""
    try:
        return digest(read_text(path))
    except Rejected:
        return ""


def replace_config(path: Path, text: str) -> None:
    """Replace the file atomically, keeping its mode, its owner and a copy of the old version.

    If `path` is a symbolic link, its target is replaced.
    """
    path = path.resolve()
    status = path.stat()
    mode = status.st_mode & 0o7777
    replace_file(path.with_name(path.name + PREVIOUS), [path.read_bytes()], mode=mode)
    owner = (status.st_uid, status.st_gid) if os.geteuid() == 0 else None
    replace_file(path, [text.encode()], mode=mode, owner=owner)
