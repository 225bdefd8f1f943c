"""Reads a database's stored code, and the other facts that all its sessions share.

The queries lock only catalogs and unlogged tables, and work for any role. Definitions are read
again only when they have changed. If there is much code, a function's body is read only once a
session can reach it.

The result is a `Snapshot`. Its graph (`code_graph.py`) says what a session may have done through
the tables and functions that it has named. A refresh has three steps:

1. `_FACTS` reads the defaults of roles, the WAL position, and a checksum of the catalogs.
2. If the checksum has changed, `_FUNCTIONS` and `_OWNERS` read the objects and their dependencies.
3. `_BODIES` reads the bodies that are needed and not known yet.

A *node* of the graph is a letter for a use, followed by a name. The letters in the queries are `c`
for a call, `r` a read, `w` any write, `i` an insert, `m` an update, `d` a delete, `t` a truncation,
`o` an operator, `e` a definition and `l` a login. OIDs from 16384 on belong to objects that users
have created.

A *trait* is something that code may do to a session, such as changing a setting. `Findings` are the
traits of one object and the nodes that it leads to. A `Probe` runs the router's own queries.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field, replace

from primacy.clock import Clock
from primacy.engines.postgresql.unlogged_queries import RELATIONS, TABLES_READ_MAX, has_rows
from primacy.routing.moving.postgresql import known, traits
from primacy.routing.moving.postgresql.code_graph import CodeGraph, build_graph
from primacy.routing.moving.postgresql.known import Effect
from primacy.routing.moving.postgresql.node_trees import read_tree
from primacy.routing.moving.postgresql.probe import POSITION, Probe, ProbeFailed, Rows, query
from primacy.routing.moving.postgresql.sql_code import read_body
from primacy.routing.moving.postgresql.traits import Findings, Kind, Trait, node

SETTINGS_MAX = 10_000
FUNCTIONS_AT_ONCE = 200
EAGER_BYTES_MAX = 200_000
"""This much code is read at once, so that it is known even if it is dropped after its use."""
CATALOG_BYTES_MAX = 256 * 1024 * 1024
"""The limit for the answer to one query, such as for `FUNCTIONS_AT_ONCE` bodies."""

_VERSIONED = b"""pg_proc pg_rewrite pg_policy pg_trigger pg_attrdef pg_constraint pg_operator
  pg_cast pg_event_trigger""".split()
_VERSION = b"(SELECT concat(count(*), ':', sum(hashtext(concat(oid, '/', xmin)))) FROM %b)"
_VERSIONS = [
    *(_VERSION % (table + b" WHERE oid >= 16384") for table in _VERSIONED),
    _VERSION % b"pg_class WHERE oid >= 16384 AND relpersistence <> 't'",
    _VERSION % b"pg_type WHERE oid >= 16384 AND typtype = 'd'",
]
_FACTS = b"""
SELECT 'version', concat_ws(' ', %b), ''
UNION ALL SELECT 'position', (%b)::text, ''
UNION ALL SELECT 'default', setting, CASE WHEN setrole <> 0 THEN pg_get_userbyid(setrole) END
FROM pg_db_role_setting, unnest(setconfig) setting
WHERE setdatabase IN (0, (SELECT datid FROM pg_stat_get_activity(pg_backend_pid())))
""" % (b", ".join(_VERSIONS), POSITION)
_UNLOGGED = b"SELECT contents, oid, relname, name FROM (%b) r WHERE contents <> 'empty'" % (
    RELATIONS.encode()
)
_CONFIGURED = b"SELECT 'configured', name, '' FROM pg_show_all_file_settings() WHERE name ~ '[.]'"

_FUNCTIONS = b"""
SELECT oid, concat(xmin, ' ', ctid), proname, octet_length(prosrc) FROM pg_proc WHERE oid >= 16384
UNION ALL SELECT oid, '', proname, 0 FROM pg_proc
WHERE oid < 16384 AND (provolatile = 'v' OR proname = 'current_setting')
"""
_BODIES = b"""
SELECT p.oid, lanname, provolatile, prosrc, array_to_string(proconfig, chr(1))
FROM pg_proc p JOIN pg_language l ON l.oid = prolang WHERE p.oid = ANY ($1::oid[])
"""
# In `owners`, `kind` and `name` form the node, `tree` is the object's parsed code, and `way` has
# the letters of its writes to the tables on which it depends. The result has three kinds of rows:
# - 'tree', a node, a label, and code that calls one of the built-in functions in $1.
# - 'edge', a node, and the letters and the name of the nodes to which it leads.
# - 'unlogged' and the node of an unlogged relation.
_OWNERS = b"""
WITH owners (classid, objid, kind, name, label, tree, way) AS (
  SELECT 1255, oid, 'c', proname, proname::text, concat(prosqlbody, proargdefaults),
    CASE WHEN prosqlbody::text ~ ':commandType [2-5] ' THEN 'wimdt' END
  FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT 2618, r.oid, CASE relkind WHEN 'm' THEN 'w' ELSE translate(ev_type::text, '1234',
    'rmid') END, relname, relname, concat(ev_qual, ev_action),
    CASE WHEN ev_type <> '1' THEN 'wimdt' END
  FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE r.oid >= 16384
  UNION ALL SELECT 2618, r.oid, way, relname, relname, '', way FROM unnest('{w,i,m,d}'::text[]) way,
    pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE r.oid >= 16384 AND relkind = 'v'
  UNION ALL SELECT 3256, p.oid, 'r', relname, polname, concat(polqual, polwithcheck), NULL
  FROM pg_policy p JOIN pg_class c ON c.oid = polrelid
  UNION ALL SELECT 2620, t.oid, way, relname, tgname, tgqual::text, NULL
  FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid
    JOIN (VALUES ('i', 4), ('d', 8), ('m', 16), ('t', 32)) event (way, mask) ON tgtype & mask <> 0
  WHERE NOT tgisinternal AND tgenabled <> 'D'
  UNION ALL SELECT 2604, d.oid, 'w', relname, relname, adbin::text, NULL
  FROM pg_attrdef d JOIN pg_class c ON c.oid = adrelid
  UNION ALL SELECT 2606, k.oid, CASE WHEN conrelid = 0 THEN 'r' ELSE 'w' END,
    coalesce(relname, typname), conname, conbin::text, NULL
  FROM pg_constraint k LEFT JOIN pg_class c ON c.oid = conrelid
    LEFT JOIN pg_type t ON t.oid = contypid WHERE k.oid >= 16384 AND contype = 'c'
  UNION ALL SELECT 1259, indexrelid, 'w', relname, relname, '', NULL
  FROM pg_index JOIN pg_class c ON c.oid = indrelid WHERE indexrelid >= 16384
  UNION ALL SELECT 1259, oid, 'w', relname, relname, '', NULL
  FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'f')
  UNION ALL SELECT 1247, oid, 'r', typname, typname, typdefaultbin::text, NULL
  FROM pg_type WHERE oid >= 16384 AND typtype = 'd'
  UNION ALL SELECT 2617, o.oid, kind, name, oprname, '', NULL
  FROM pg_operator o, LATERAL (SELECT 'o', oprname WHERE oprname !~ '^([<>=]+|!?~~?[*]?)$'
    OR greatest(oprleft, oprright) < 16384 UNION SELECT 'r', typname FROM pg_type
    WHERE oid IN (oprleft, oprright) AND oid >= 16384) way (kind, name) WHERE o.oid >= 16384
  UNION ALL SELECT 2605, c.oid, 'r', typname, typname, '', NULL
  FROM pg_cast c JOIN pg_type t ON t.oid IN (castsource, casttarget)
  WHERE c.oid >= 16384 AND (t.oid >= 16384 OR greatest(castsource, casttarget) < 16384)
  UNION ALL SELECT 3466, oid, CASE WHEN evtevent = 'login' THEN 'l' ELSE 'e' END, '', evtname, '',
    NULL FROM pg_event_trigger WHERE evtenabled <> 'D'
), targets (classid, objid, kind, name) AS (
  SELECT 1255, oid, 'c', proname FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT 1259, oid, 'r', relname FROM pg_class WHERE oid >= 16384
  UNION ALL SELECT 1247, oid, 'r', typname FROM pg_type WHERE oid >= 16384 AND typrelid = 0
  UNION ALL SELECT 2617, oid, 'o', oprname FROM pg_operator WHERE oid >= 16384
)
SELECT 'tree', kind, name, label, tree FROM owners WHERE tree ~ $1
UNION ALL SELECT DISTINCT 'edge', o.kind, o.name,
  concat(t.kind, CASE WHEN t.classid = 1259 THEN way END), t.name::text
FROM owners o JOIN pg_depend d ON (d.classid, d.objid) = (o.classid, o.objid)
  JOIN targets t ON (t.classid, t.objid) = (refclassid, refobjid)
WHERE o.name <> t.name OR t.classid = 1255
UNION ALL SELECT 'edge', kind, p.relname, replace(kind, 'm', 'mid'), c.relname
FROM unnest('{r,w,i,m,d,t}'::text[]) kind,
  pg_inherits JOIN pg_class p ON p.oid = inhparent JOIN pg_class c ON c.oid = inhrelid
WHERE p.relkind NOT IN ('i', 'I')
UNION ALL SELECT 'edge', kind, p.relname, way, c.relname
FROM pg_constraint JOIN pg_class p ON p.oid = confrelid JOIN pg_class c ON c.oid = conrelid,
  LATERAL (VALUES ('t', 't', true), ('d', 'rd', confdeltype = 'c'),
    ('d', 'rwm', confdeltype IN ('n', 'd')), ('m', 'rwm', confupdtype IN ('c', 'n', 'd'))
  ) action (kind, way, applies) WHERE applies
UNION ALL SELECT 'edge', 'r', proname, 'c', proname FROM pg_proc p JOIN pg_type t
  ON t.oid = proargtypes[0] WHERE p.oid >= 16384 AND typtype = 'c'
UNION ALL SELECT 'edge', 'w', relname, 'c', 'nextval' FROM pg_class c WHERE oid IN (
  SELECT refobjid FROM pg_depend JOIN pg_sequence ON seqrelid = objid
  WHERE classid = 1259 AND refclassid = 1259 AND deptype = 'i')
UNION ALL SELECT 'unlogged', 'r', relname, '', '' FROM pg_class WHERE relpersistence = 'u'
"""
"""Every object that holds code or leads to some, under the node by which a statement reaches it.

An edge has the letters of all nodes that it leads to. The numbers are the OIDs of the catalogs,
which are the same in all versions.
"""
_INTERNAL_NAMES = {b"set_config_by_name": b"set_config"}
"""A function in the language `internal` names its C function, which may differ from the SQL
name."""

Connect = Callable[[], AbstractAsyncContextManager[Probe]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A database on one server at one moment."""

    graph: CodeGraph
    position: int
    """No session had seen data beyond this WAL position."""
    unlogged: Mapping[bytes, list[bytes]]
    """The unlogged relations that have contents: their full names by their names in traits."""
    weak_roles: frozenset[bytes]
    """The roles whose commits do not wait by default. An empty name stands for all."""
    settings: frozenset[bytes]
    """The custom settings that code or a default names, or once did."""
    configured: frozenset[bytes]
    """Those that are known to be, or to have been, in the server's configuration."""


@dataclass(slots=True)
class Catalog:
    """What is known about one database on one server."""

    latest: Snapshot | None = None
    _read_at_s: float = float("-inf")
    _version: bytes = b""
    _graph: CodeGraph = field(default_factory=CodeGraph)
    _bodies: dict[bytes, tuple[bytes, Findings]] = field(default_factory=dict)
    """The version and the findings of each function, by its OID."""
    # The users' functions, each as its OID, version, name and the size of its body.
    _functions: Rows = field(default_factory=list)
    _others: list[tuple[bytes, bytes, Findings]] = field(default_factory=list)
    """The input of `build_graph` for all objects but the users' functions."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    def for_another_server(self) -> Catalog:
        """Return one that reuses the definitions if they are the same, as on a replica."""
        return replace(
            self, _read_at_s=float("-inf"), _bodies=dict(self._bodies), _turn=asyncio.Lock()
        )

    async def get(
        self, connect: Connect, nodes: Set[bytes], clock: Clock, *, since_s: float
    ) -> Snapshot:
        """Return a snapshot that is no older than `since_s`, and has all code that `nodes` reach.

        Raises `ProbeFailed`. What has been read until then is kept for the next attempt.
        """
        async with self._turn:
            latest = self.latest
            if latest is None or self._read_at_s < since_s or _unread(latest.graph, nodes):
                began_s = clock.now_s()
                async with connect() as probe:
                    latest = self.latest = await self._refresh(probe, nodes)
                self._read_at_s = began_s
            return latest

    async def _refresh(self, probe: Probe, nodes: Set[bytes]) -> Snapshot:
        """Run the three steps of the module's introduction."""
        batch = query(_FACTS) + query(_UNLOGGED)
        batch += query(_CONFIGURED) if probe.is_superuser else b""
        facts = defaultdict(list)
        # The first column labels each row. For an unlogged relation it is "filled" or "unknown".
        for kind, *values in await probe.rows(batch, CATALOG_BYTES_MAX):
            facts[kind].append(values)
        if (version := facts[b"version"][0][0]) != self._version:
            await self._read_definitions(probe)
            self._version = version
        while unread := _unread(self._graph, nodes):
            await self._read_bodies(probe, unread)
        defaults = [(*setting.split(b"=", 1), role) for setting, role in facts[b"default"]]
        settings = self._graph.settings | {name.lower() for name, _, _ in defaults if b"." in name}
        configured = frozenset(name.lower() for name, _ in facts[b"configured"])
        if self.latest is not None and len(self.latest.settings) < SETTINGS_MAX:
            settings |= self.latest.settings  # A session may have used code that is now gone.
            configured |= self.latest.configured
        unlogged = defaultdict(list)
        for _, name, full_name in facts[b"filled"] + await _with_rows(probe, facts[b"unknown"]):
            unlogged[name.lower()].append(full_name)
        return Snapshot(
            graph=self._graph,
            position=int(facts[b"position"][0][0] or 0),
            unlogged=dict(unlogged),
            weak_roles=frozenset(
                role
                for name, value, role in defaults
                if name == b"synchronous_commit" and not traits.commits_wait(value)
            ),
            settings=settings,
            configured=configured,
        )

    async def _read_definitions(self, probe: Probe) -> None:
        # If this is interrupted, the next refresh has to read the definitions again.
        self._version = b""
        functions = await probe.rows(query(_FUNCTIONS), CATALOG_BYTES_MAX)
        # `_FUNCTIONS` gives the built-in functions an empty version.
        names = ((oid, name.lower()) for oid, version, name, _ in functions if not version)
        built_in = {oid: name for oid, name in names if _is_notable(name)}
        calls = b":funcid (%b) " % b"|".join(built_in)
        rows = await probe.rows(query(_OWNERS, calls), CATALOG_BYTES_MAX)
        self._others = await asyncio.to_thread(list, other_objects(rows, built_in))
        self._functions = [row for row in functions if row[1]]
        versions = {oid: version for oid, version, _, _ in self._functions}
        self._bodies = {
            oid: each for oid, each in self._bodies.items() if each[0] == versions.get(oid)
        }
        sizes = {oid: int(size) for oid, _, _, size in self._functions if oid not in self._bodies}
        await self._read_bodies(
            probe, set(sizes) if sum(sizes.values()) <= EAGER_BYTES_MAX else set()
        )

    async def _read_bodies(self, probe: Probe, oids: Set[bytes]) -> None:
        """Read those of these functions that are not known yet, and build the graph again."""
        wanted = [row for row in self._functions if row[0] in oids and row[0] not in self._bodies]
        for start in range(0, len(wanted), FUNCTIONS_AT_ONCE):
            versions = {row[0]: row[1] for row in wanted[start : start + FUNCTIONS_AT_ONCE]}
            rows = await probe.rows(
                query(_BODIES, b"{%b}" % b",".join(versions)), CATALOG_BYTES_MAX
            )
            read = await asyncio.to_thread(dict, _read_functions(rows))
            self._bodies |= {
                oid: (each, read.get(oid, Findings())) for oid, each in versions.items()
            }
        self._graph = await asyncio.to_thread(
            build_graph, [*self._function_objects(), *self._others]
        )

    def _function_objects(self) -> Iterator[tuple[bytes, bytes, Findings]]:
        for oid, _, name, _ in self._functions:
            body = self._bodies.get(oid)
            findings = body[1] if body else Findings(traits={Trait(Kind.UNREAD, oid)})
            yield node(traits.CALL, name), name, findings


async def _with_rows(probe: Probe, tables: Rows) -> Rows:
    """Leave out the unlogged tables that are seen to have no live rows."""
    kept = tables[TABLES_READ_MAX:]
    for table in tables[:TABLES_READ_MAX]:
        oid, _, name = table
        # Latin-1 passes the name's bytes through, whatever their encoding.
        statements = has_rows(int(oid), name.decode("latin-1"), is_superuser=probe.is_superuser)
        batch = b"".join(query(each.encode("latin-1")) for each in statements)
        with suppress(ProbeFailed):
            if await probe.rows(batch) == [[b"f"]]:
                continue
        kept.append(table)
    return kept


def _unread(graph: CodeGraph, nodes: Set[bytes]) -> set[bytes]:
    """Return the OIDs of the functions that `nodes` reach, and whose bodies are not known yet."""
    return {name for kind, name, _ in graph.traits_of(nodes) if kind is Kind.UNREAD}


def _is_notable(name: bytes) -> bool:
    """Whether a built-in function may leave state or write."""
    return known.FUNCTIONS.get(name) is not Effect.NONE or name in known.WRITING_FUNCTIONS


def _read_functions(rows: Rows) -> Iterator[tuple[bytes, Findings]]:
    """Yield the findings of each function in the rows of `_BODIES`.

    The code of a C function cannot be read, so a volatile one is assumed to change and write.
    """
    for oid, language, volatility, source, settings in rows:
        findings = Findings()
        if language == b"internal":
            findings.add_call(name := _INTERNAL_NAMES.get(source, source))
            if known.FUNCTIONS.get(name) in (Effect.MOVES, Effect.RUNS_CODE):
                findings.add_unknown_code()
        elif language != b"c":
            read_body(source, language, findings)
        elif volatility == b"v":
            findings.traits |= {traits.CHANGES, traits.WRITES}
        # The function's SET clauses are joined by \x01. Find the names with a dot.
        for name in re.findall(rb"(?:\A|\x01)([^=\x01]*\.[^=\x01]*)=", settings):
            findings.add_setting(name.lower(), traits.ANY, is_local=True)
        yield oid, findings


def other_objects(
    rows: Rows, built_in: Mapping[bytes, bytes]
) -> Iterator[tuple[bytes, bytes, Findings]]:
    """Yield the input of `build_graph` for built-in functions and the rows of `_OWNERS`."""
    for name in {*built_in.values()} - {b"current_setting"}:
        findings = Findings()
        if name not in known.FUNCTIONS:
            findings.traits.add(
                Trait(Kind.OTHER_STATE, b"%b(), which the router does not know" % name)
            )
        elif name == b"nextval":
            findings.add_call(name)
        yield node(traits.CALL, name), b"", findings
    for row_kind, kind, name, detail, content in rows:
        findings, label = Findings(), b""
        if row_kind == b"tree":
            read_tree(content, built_in, findings)
            label = detail
        elif row_kind == b"edge":
            findings.nodes |= {node(bytes([letter]), content) for letter in detail}
        else:
            findings.traits.add(Trait(Kind.UNLOGGED, name.lower()))
        yield node(kind, name), label, findings
