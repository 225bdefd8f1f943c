"""What the PostgreSQL sessions of one router share.

That is the stored passwords, the keys for cancel requests, and a *catalog* of each database's
stored code. The router reads the catalogs on connections of its own, which are called
*inspections*. An *asker* is a role that has asked for `currval` or `lastval`, and so may do that
again after an insert.

A catalog's graph gives the *traits*, or effects on a session, to which each *node* leads. A node is
a letter for a use of an object, such as a call or an insert, followed by the object's name.

A `Snapshot` is one reading of a catalog. A trait's `origin` is the stored code that has it. Traits
of `ENDING_KINDS` cannot be restored on another server, so they end a session that has to move. A
*sibling* is another process of the same router.
"""

import asyncio
import mmap
import zlib
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator, Set
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Protocol

from primacy.engines.postgresql.settings import DATABASES
from primacy.errors import Corrupt
from primacy.model import NodeId
from primacy.routing.moving.mode import AUXILIARY_S, SessionMode, local_link
from primacy.routing.moving.postgresql import traits
from primacy.routing.moving.postgresql.activity import COMPUTED_SETTING, text
from primacy.routing.moving.postgresql.catalog import Catalog, Snapshot
from primacy.routing.moving.postgresql.code_graph import LOGIN, CodeGraph
from primacy.routing.moving.postgresql.inspector import Agent
from primacy.routing.moving.postgresql.probe import Probe, ProbeFailed, query
from primacy.routing.moving.postgresql.restoring import Login
from primacy.routing.moving.postgresql.traits import ANY, Kind, Trait
from primacy.routing.moving.postgresql.verifiers import Verifiers
from primacy.routing.moving.shared import SharedReadings
from primacy.routing.pgwire.backend import ServerError
from primacy.routing.reports import BlockingCode
from primacy.routing.session import SessionContext
from primacy.routing.siblings import SharedSemaphore

DATABASES_KEPT = 1000
INSPECTIONS_AT_ONCE = 2
"""Each takes one of the connections that a server reserves for superusers."""
ASKER_BYTES = 1 << 16
SURVEY_AGE_S = 0.5
NAMES_SHOWN = 3

_IMPLICIT = {LOGIN, traits.DEFINITION} | {kind + ANY for kind in (traits.READ, *traits.EVERY_WRITE)}
"""The nodes through which a session can run code without calling it by name."""
_DATABASES = b"SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY 1"


class Cancellable(Protocol):
    async def cancel(self) -> None: ...


class SharedKnowledge(SessionMode):
    """The shared part of PostgreSQL's session mode.

    `custom_settings`, if given, lists all settings whose names applications compute. `agent` is
    None on an application's host, which has no database.
    """

    def __init__(
        self,
        verifiers: Verifiers,
        custom_settings: Collection[str] | None,
        agent: Agent | None = None,
    ) -> None:
        super().__init__()
        self.verifiers = verifiers
        self.agent = agent
        self.custom_settings = frozenset(name.lower().encode() for name in custom_settings or ())
        self.knows_all_settings = custom_settings is not None
        self.by_cancel_key: dict[bytes, Cancellable] = {}
        self.logins: SharedReadings[Login] = SharedReadings()
        self.inspections: AbstractAsyncContextManager[None] = asyncio.Semaphore(INSPECTIONS_AT_ONCE)
        self._askers = mmap.mmap(-1, ASKER_BYTES)
        """Marks the hash of each role and database whose sessions have asked for a sequence's
        value. Forked processes share it, and a collision only makes a session wait longer."""
        self._catalogs: dict[tuple[NodeId, bytes], Catalog] = {}

    def prepare_fork(self) -> None:
        """Make the limits on connections apply to all processes of the router together."""
        self.inspections = SharedSemaphore(INSPECTIONS_AT_ONCE)
        self.verifiers.turn = SharedSemaphore(1)

    async def cancel(self, key: bytes) -> bool:
        """Cancel the statement of the session with this key, if it is in this process."""
        if session := self.by_cancel_key.get(key):
            await session.cancel()
        return session is not None

    async def answer_sibling(self, question: bytes) -> bytes:
        """Try a cancel key that another process has received. No bytes mean that it is not here."""
        return b"found" if await self.cancel(question) else b""

    async def read_verifier(self, role: bytes, context: SessionContext) -> bytes:
        """Read a role's stored password from this node's database."""
        async with self.verifiers.turn:
            return await self.verifiers.read(role, context.here, partial(local_link, context))

    def catalog(self, node: NodeId, database: bytes) -> Catalog:
        """Return the catalog of a node's database. A new one starts from that of another node."""
        if (catalog := self._catalogs.get((node, database))) is None:
            if len(self._catalogs) >= DATABASES_KEPT:
                del self._catalogs[next(iter(self._catalogs))]
            known = (each for (_, name), each in self._catalogs.items() if name == database)
            catalog = next(known, Catalog()).for_another_server()
            self._catalogs[node, database] = catalog
        return catalog

    def note_asker(self, role: bytes, database: bytes) -> None:
        self._askers[_asker_index(role, database)] = 1

    def is_asker(self, role: bytes, database: bytes) -> bool:
        return bool(self._askers[_asker_index(role, database)])

    async def blocking_code(self, context: SessionContext) -> list[BlockingCode]:
        """List code that runs implicitly, such as a trigger, and keeps sessions from moving."""
        found = []
        async for database, snapshot in self._snapshots(context, _IMPLICIT):
            for trait, nodes in _implicit_endings(snapshot.graph):
                if trait.kind is Kind.OTHER_STATE or not self.knows_all_settings:
                    name, detail = text(trait.origin), _explain(trait, nodes)
                    found.append(BlockingCode(database=database, name=name, detail=detail))
        return found

    async def emptied_tables(self, context: SessionContext) -> list[str]:
        """List the unlogged tables, which a change of primary would empty."""
        return [
            f"{database}.{text(name)}"
            async for database, snapshot in self._snapshots(context, set())
            for names in snapshot.unlogged.values()
            for name in names
        ]

    async def _snapshots(
        self, context: SessionContext, nodes: Set[bytes]
    ) -> AsyncIterator[tuple[str, Snapshot]]:
        """Read each database of this node. Raises `OSError`."""
        names, version = await self._databases(context)

        for name in names:
            connect = partial(self._local, context, name, version)
            since_s = context.clock.now_s() - SURVEY_AGE_S
            with suppress(ServerError):  # It may have been dropped meanwhile.
                catalog = self.catalog(context.here, name)
                yield text(name), await catalog.get(connect, nodes, context.clock, since_s=since_s)

    async def _databases(self, context: SessionContext) -> tuple[list[bytes], int]:
        """Return the names of this node's databases, and the server's major version."""
        for database in DATABASES:
            with suppress(ServerError):
                async with self._local(context, database.encode(), 0) as server:
                    return [
                        name for (name,) in await server.rows(query(_DATABASES))
                    ], server.version
        raise ConnectionRefusedError("the router cannot list the databases")

    @asynccontextmanager
    async def _local(
        self, context: SessionContext, database: bytes, version: int
    ) -> AsyncIterator[Probe]:
        """Open an inspection of one database. `version` is 0 while it is not known."""
        if self.agent is None:
            raise ConnectionRefusedError("this router has no database")
        try:
            async with (
                self.inspections,
                asyncio.timeout(AUXILIARY_S),
                self.agent.session(partial(local_link, context), database, version) as backend,
            ):
                yield Probe(backend, None)
        except (ProbeFailed, Corrupt) as error:
            raise ConnectionAbortedError(f"{text(database)} cannot be read: {error}") from None


def _asker_index(role: bytes, database: bytes) -> int:
    return zlib.crc32(role + b"\0" + database) % ASKER_BYTES


def _implicit_endings(graph: CodeGraph) -> Iterator[tuple[Trait, list[bytes]]]:
    """Yield the traits that end a session which has called nothing, with the nodes that do so."""
    nodes = defaultdict(list)
    for node, reached in graph.reached.items():
        if node[:1] not in (traits.CALL, traits.OPERATOR) and not node.endswith(ANY):
            for trait in reached:
                if trait.kind in traits.ENDING_KINDS and trait.origin:
                    nodes[trait].append(node)
    for trait in sorted(nodes, key=lambda each: (each.origin, each.name)):
        yield trait, sorted(nodes[trait])


def _explain(trait: Trait, nodes: list[bytes]) -> str:
    names = sorted({text(each[1:]) for each in nodes} - {""})
    if LOGIN in nodes:
        who = "every session runs it at its login"
    elif names:
        more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
        verb = "uses" if any(each.startswith(traits.READ) for each in nodes) else "writes to"
        who = f"every session that {verb} {', '.join(names[:NAMES_SHOWN])}{more} runs it"
    else:
        who = "every session that changes a definition runs it"
    what = f"uses {text(trait.name)}" if trait.kind is Kind.OTHER_STATE else COMPUTED_SETTING
    return f"{who}, and it {what}"
