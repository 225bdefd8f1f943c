"""The steps of an import. Each can be interrupted and repeated, and all calls block.

The two servers say how far it has come. A file beside the configuration has only the source's
login, and what is needed to notice a change of its schema and to undo the import.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

import msgspec
import psycopg
from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.engines.seed import Report
from primacy.errors import Conflict, Corrupt, NotFound, Rejected
from primacy.operations.importing import comparing, following, gate, roles
from primacy.operations.importing.catalog import Relation, relations, schema_digest
from primacy.operations.importing.loading import EXTENSION_TABLES, Load, find_programs
from primacy.operations.importing.servers import (
    NAME,
    Connection,
    Target,
    column,
    composed,
    connect_source,
    major_version,
    reason_of,
    value,
)
from primacy.runtime.features import check_version
from primacy.runtime.files import replace_file

RECORD_NAME = "import.json"
OTHER_COMMAND_WAIT_MS = 5000
WAL_WARNING_BYTES = 1 << 30

State = Literal["loading", "copied", "open"]
_BEGIN_AGAIN = "Run `primacy import --cancel`, and begin again."
_SCHEMA_CHANGED = "the source's schema or roles have changed since the copy"
_SNAPSHOT = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1"
_USERS = """
SELECT DISTINCT usename FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid
WHERE datname = current_database() AND NOT rolsuper AND pid <> pg_backend_pid()"""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    format: int = 1
    source: dict[str, str]
    is_offline: bool
    new_roles: tuple[str, ...] = ()
    digest: str = ""
    """Of the source's schema and roles in the snapshot. It is empty until the load has ended."""


class Status(msgspec.Struct, frozen=True, kw_only=True):
    state: State
    is_source_closed: bool = False
    is_following: bool = False
    behind_bytes: int = 0
    retained_wal_bytes: int = 0
    roles_without_password: Sequence[str] = ()
    problems: Sequence[str] = ()


class Cutover(msgspec.Struct, frozen=True, kw_only=True):
    table_count: int = 0
    pause_s: float = 0.0
    roles_without_password: Sequence[str] = ()


def read_record(directory: Path) -> Record:
    try:
        record = msgspec.json.decode((directory / RECORD_NAME).read_bytes(), type=Record)
    except FileNotFoundError:
        hint = "Begin with `primacy import postgresql://USER@HOST/DATABASE --dry-run`."
        raise NotFound(f"no import is under way in {directory}", hint=hint) from None
    except msgspec.DecodeError as error:
        hint = "The guide to importing says how to end an import by hand."
        raise Corrupt(f"{directory / RECORD_NAME} is damaged: {error}", hint=hint) from None
    check_version(directory / RECORD_NAME, record.format, 1)
    return record


class Import:
    def __init__(
        self, directory: Path, record: Record, target: Target, report: Report, pause_max_s: float
    ) -> None:
        self._path = directory / RECORD_NAME
        self._record = record
        self._target = target
        self._report = report
        self._pause_max_s = pause_max_s
        self._clock = SystemClock()
        self._began_s = self._clock.now_s()

    def _save(self, record: Record) -> None:
        replace_file(self._path, [msgspec.json.encode(record)], mode=0o600)
        self._record = record

    @contextmanager
    def _source(self) -> Iterator[Connection]:
        """The lock keeps a second command out, and ends with this one."""
        with connect_source(self._record.source) as source:
            wait = f"SET LOCAL lock_timeout = {OTHER_COMMAND_WAIT_MS}"
            try:
                source.execute(f"{wait}; SELECT pg_advisory_lock({gate.LOCK_CLASS}, 2)")
            except psycopg.errors.LockNotAvailable:
                raise Conflict("another `primacy import` is running", hint="Wait for it.") from None
            yield source

    def is_source_closed(self) -> bool:
        with suppress(psycopg.Error), connect_source(self._record.source) as source:
            return gate.is_source_closed(source)
        return False

    def _copy_admin(self) -> Connection:
        return self._target.admin(self._target.database)

    def _copy_owner(self) -> str | None:
        query = "SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = %s"
        with self._target.admin() as admin:
            owner: str | None = value(admin, query, self._target.database)
        return owner

    def _state(self) -> State:
        """A copy that has lost its gate counts as open, so that nothing drops it."""
        if not self._record.digest or self._copy_owner() in (None, NAME):
            return "loading"
        with self._copy_admin() as admin:
            return "copied" if gate.is_copy_closed(admin) else "open"

    # ---- copying

    def begin(self) -> None:
        """Copy the source unless that has been done, and follow it unless the import is offline."""
        self._save(self._record)
        with self._source() as source:
            if self._state() == "loading":
                self._load(source)
            if not self._record.is_offline and self._state() == "copied":
                with self._copy_admin() as admin:
                    following.subscribe(admin, source, self._record.source)

    def _load(self, source: Connection) -> None:
        login, target = self._record.source, self._target
        if (programs := find_programs(target, major_version(source))) is None:
            raise Rejected(f"pg_dump {target.version} was not found", hint="Install it.")
        self._save(replace(self._record, digest=""))
        if self._copy_owner() == NAME:
            self._drop_copy()
        gate.install(source, self._report)
        if self._record.is_offline:
            with gate.paused(source, self._pause_max_s):
                gate.set_source(source, is_closed=True)
            source.execute(_SNAPSHOT)
        else:
            following.publish(source, login)
        if not all(each.has_gate for each in relations(source, "rp")):
            raise Conflict("a table was created on the source meanwhile", hint="Try again.")
        with target.admin() as admin:
            found, owners = roles.Roles(source, admin), roles.owners_of(source)
            new_roles = (*self._record.new_roles, *found.names(exist=False))
            self._save(replace(self._record, new_roles=new_roles))
            found.create(owners)
            if source.info.password and source.info.user in new_roles:
                roles.set_password(admin, source.info.user, source.info.password)
            found.create_database(target.database)
            snapshot = value(source, "SELECT pg_export_snapshot()")
            load = Load(login, target, programs, self._report)
            load.run(snapshot, owners, column(source, EXTENSION_TABLES))
            with target.loader() as copy:
                comparing.copy_large_objects(source, copy, self._report)
                self._report("collecting statistics")
                copy.execute("SET client_min_messages = error; ANALYZE")
            self._save(replace(self._record, digest=f"{schema_digest(source)} {found.digest}"))
            found.hand_over(target.database)
        source.execute("COMMIT")

    def _drop_copy(self) -> None:
        with self._target.admin() as admin:
            admin.execute(composed("DROP DATABASE {} WITH (FORCE)", self._target.database))

    def _has_schema_changed(self, source: Connection, admin: Connection) -> bool:
        return f"{schema_digest(source)} {roles.Roles(source, admin).digest}" != self._record.digest

    def status(self) -> Status:
        if (state := self._state()) == "open":
            return Status(state=state)
        with connect_source(self._record.source) as source, self._target.admin() as admin:
            slot, is_closed = following.read_slot(source), gate.is_source_closed(source)
            problems = [*self._slot_problems(slot, state, following.error_count(admin))]
            if state == "copied" and self._has_schema_changed(source, admin):
                problems.append(f"{_SCHEMA_CHANGED}. {_BEGIN_AGAIN}")
            return Status(
                state=state,
                is_source_closed=is_closed,
                is_following=bool(slot and slot.is_active),
                behind_bytes=slot.behind_bytes if slot else 0,
                retained_wal_bytes=slot.retained_bytes if slot else 0,
                roles_without_password=roles.without_password(admin, column(source, _USERS)),
                problems=problems,
            )

    def _slot_problems(
        self, slot: following.Slot | None, state: State, errors: int
    ) -> Iterator[str]:
        if state == "copied" and not self._record.is_offline and (slot is None or slot.is_lost):
            yield f"the source has lost the slot. {_BEGIN_AGAIN}"
        elif slot is not None:
            if slot.retained_bytes > min(WAL_WARNING_BYTES, slot.safe_bytes or WAL_WARNING_BYTES):
                yield (
                    f"the source keeps {slot.retained_bytes / 1e6:,.0f} MB of WAL for the import,"
                    " which can fill its disk. Cut over or cancel soon."
                )
            if errors and not slot.is_active:
                yield f"{following.CANNOT_APPLY}. {following.SEE_LOG}"

    # ---- ending

    def cut_over(self) -> Cutover:
        result = Cutover()
        if self._state() != "open":
            with self._source() as source:
                if (state := self._state()) == "loading":
                    raise Conflict("the copy is not complete", hint="Repeat `primacy import URL`.")
                result = self._switch(source) if state == "copied" else result
        with self._copy_admin() as admin:
            following.unsubscribe(admin)
            with self._source() as source:
                following.unpublish(source)
            gate.remove(admin, self._report)
            self._drop_loader(admin)
        self._path.unlink()
        return result

    def _switch(self, source: Connection) -> Cutover:
        clock, is_online = self._clock, not self._record.is_offline
        with (
            connect_source(self._record.source) as holder,
            self._copy_admin() as admin,
            self._target.loader() as copy,
        ):
            self._check_ready(source, admin)
            found = relations(source, "rSm")
            if is_online:
                following.subscribe(admin, source, self._record.source)
                self._compare_published(holder, source, copy, found)
            self._refresh_views(copy, found)
            if is_online:
                following.catch_up_closely(source, copy, self._report)
            began_s = clock.now_s() if is_online else self._began_s
            with gate.paused(holder, self._pause_max_s):
                if is_online:
                    following.catch_up(source, copy, self._pause_max_s, self._report)
                comparing.copy_the_rest(source, copy, found, self._report)
                if self._has_schema_changed(source, admin):
                    raise Conflict(_SCHEMA_CHANGED, hint=_BEGIN_AGAIN)
                gate.set_source(holder, is_closed=True)  # Until here, the writers would go on.
            gate.set_copy(admin, is_closed=False)
            return Cutover(
                table_count=sum(each.kind == "r" for each in found),
                pause_s=round(clock.now_s() - began_s, 3),
                roles_without_password=roles.without_password(
                    admin, roles.Roles(source, admin).logins()
                ),
            )

    def _check_ready(self, source: Connection, admin: Connection) -> None:
        if self._has_schema_changed(source, admin):
            raise Conflict(_SCHEMA_CHANGED, hint=_BEGIN_AGAIN)
        if self._record.is_offline:
            if not gate.is_source_closed(source):
                raise Conflict("the source has been opened since the copy", hint=_BEGIN_AGAIN)
        elif (slot := following.read_slot(source)) is None or slot.is_lost:
            raise Conflict("the source has lost the slot", hint=_BEGIN_AGAIN)
        elif names := roles.without_password(admin, column(source, _USERS)):
            raise Conflict(
                f"the source's users lack a password in the cluster: {', '.join(names)}",
                hint=r"Run `primacy sql --admin -c '\password ROLE'` for each.",
            )

    def _compare_published(
        self, holder: Connection, source: Connection, copy: Connection, found: Sequence[Relation]
    ) -> None:
        """Take a snapshot of the same moment on both sides, and read them while writes go on."""
        following.catch_up_closely(source, copy, self._report)
        with gate.paused(holder, self._pause_max_s):
            following.catch_up(source, copy, self._pause_max_s, self._report)
            for each in (source, copy):
                each.execute(_SNAPSHOT)
        published = [each for each in found if each.is_published]
        comparing.require_equal(source, copy, published, self._report)
        for each in (source, copy):
            each.execute("COMMIT")

    def _refresh_views(self, copy: Connection, found: Sequence[Relation]) -> None:
        """The copy's views were created in the order of their dependencies."""
        filled = {(it.schema, it.name) for it in found if it.kind == "m" and it.is_populated}
        for view in (it for it in relations(copy, "m") if (it.schema, it.name) in filled):
            self._report(f"refreshing {view}")
            try:
                copy.execute(composed("REFRESH MATERIALIZED VIEW {}", view.sql))
            except psycopg.ProgrammingError as error:
                what = f"the cluster cannot refresh {view}: {reason_of(error)}"
                hint = f"The functions that it calls may need `SET search_path`. {_BEGIN_AGAIN}"
                raise Conflict(what, hint=hint) from None

    def cancel(self) -> None:
        """The copy goes first, so that the two databases are never both open."""
        with self._source() as source:
            if (state := self._state()) == "open":
                raise Conflict(
                    "the cluster has been opened, and may have writes that the source lacks",
                    hint="Finish with `primacy import --cutover`.",
                )
            if state == "copied":
                with self._copy_admin() as admin:
                    following.unsubscribe(admin)
            if state == "copied" or self._copy_owner() == NAME:
                self._drop_copy()
            if gate.is_installed(source):
                gate.set_source(source, is_closed=False)
            following.unpublish(source)
            gate.remove(source, self._report)
        with self._target.admin() as admin:
            self._drop_loader(admin)
            for name in self._record.new_roles:
                with suppress(psycopg.errors.DependentObjectsStillExist):  # It has a use by now.
                    admin.execute(composed("DROP ROLE IF EXISTS {}", name))
        self._path.unlink()

    def _drop_loader(self, admin: Connection) -> None:
        if value(admin, f"SELECT to_regrole('{NAME}')::oid"):
            admin.execute(f"DROP OWNED BY {NAME}; DROP ROLE {NAME}")
