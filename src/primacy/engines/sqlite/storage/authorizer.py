"""The SQLite authorizer for client statements.

It refuses what would bypass the log, such as ATTACH, and protects primacy's
own tables. It also records what a statement touches, which `statements.py` uses to classify it.

Names that begin with `OWN` are primacy's. Among them, `SITE` begins the names of the tables of a
linked site, which clients may read.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum

import apsw

from primacy.engines.sqlite.storage.pragmas import FLAGS, PER_CLIENT
from primacy.engines.sqlite.storage.schema import OWN, SITE
from primacy.errors import Rejected
from primacy.sqlwire import receipts, shards
from primacy.sqlwire.keywords import PRAGMAS_WRITTEN


class Caller(Enum):
    CLIENT = "client"
    OWN = "primacy itself"


@dataclass(frozen=True, slots=True)
class Action:
    """One call to the authorizer.

    `first` and `second` depend on `code`, and are often a table and a column. `inside` is the
    trigger or view responsible, if any.
    """

    code: int
    first: str
    second: str
    database: str
    inside: str


@dataclass(frozen=True, slots=True)
class Refusal:
    what: str
    hint: str


type Guarded = Callable[[bool], Mapping[str, Refusal]]
"""Given `is_one_shard`, returns the tables that queries may not read. See `guards.py`."""

# The pragmas that a client may read, and below those that take an argument but change nothing.
PRAGMAS_READ = frozenset(
    re.findall(
        r"\w+",
        "application_id auto_vacuum cache_size collation_list compile_options data_version "
        "database_list encoding foreign_key_check foreign_key_list foreign_keys freelist_count "
        "function_list index_info index_list index_xinfo integrity_check journal_mode "
        "max_page_count module_list page_count page_size pragma_list quick_check read_uncommitted "
        "recursive_triggers schema_version synchronous table_info table_list table_xinfo "
        "user_version",
    )
)
PRAGMAS_WITH_ARGUMENT = frozenset(
    re.findall(
        r"\w+",
        "foreign_key_check foreign_key_list index_info index_list index_xinfo integrity_check "
        "quick_check table_info table_list table_xinfo",
    )
)

# The modules of virtual tables that keep all their data in shadow tables, and so replicate.
MODULES = frozenset(
    re.findall(
        r"\w+",
        "fts3 fts4 fts5 fts4aux fts5vocab rtree rtree_i32 geopoly",
    )
)

_NEVER_TEMPORARY = frozenset({apsw.SQLITE_CREATE_TRIGGER, apsw.SQLITE_CREATE_VTABLE})

# A receipt is a row that a client inserts in its transaction, to learn later whether that
# committed. Clients may do the following to the table of receipts, although its name is reserved.
_RECEIPTS = {
    (apsw.SQLITE_CREATE_TABLE, receipts.TABLE),
    (apsw.SQLITE_CREATE_INDEX, f"sqlite_autoindex_{receipts.TABLE}_1"),
    (apsw.SQLITE_READ, receipts.TABLE),
    (apsw.SQLITE_INSERT, receipts.TABLE),
    (apsw.SQLITE_UPDATE, receipts.TABLE),
    (apsw.SQLITE_DELETE, receipts.TABLE),
}


class _CallerScope:
    """Sets the caller temporarily. Used twice per group, so it avoids `contextmanager`'s cost."""

    __slots__ = ("_before", "_caller", "_rules")

    def __init__(self, rules: Authorizer, caller: Caller) -> None:
        self._rules = rules
        self._caller = caller
        self._before = rules.caller

    def __enter__(self) -> None:
        self._before, self._rules.caller = self._rules.caller, self._caller

    def __exit__(self, *_: object) -> None:
        self._rules.caller = self._before


class Authorizer:
    """The callback for apsw. Set `actions` to a list to record its calls."""

    def __init__(self, guarded: Guarded = lambda _: {}, *, is_one_shard: bool = False) -> None:
        self._read_guarded = guarded
        self._guarded: Mapping[str, Refusal] = {}
        self.is_one_shard = is_one_shard
        """Whether the client has set the pragma that passes a shard's guards."""
        self.caller = Caller.CLIENT
        self.actions: list[Action] | None = None
        self.refusal: Refusal | None = None
        """The first refusal since the caller last reset this to None. See `explain`."""

    def as_caller(self, caller: Caller) -> _CallerScope:
        """A context manager within which statements are authorized as `caller`."""
        return _CallerScope(self, caller)

    def explain(self, error: apsw.AuthError) -> Exception:
        """SQLite's "not authorized" as an error that gives the reason."""
        refusal = self.refusal
        return error if refusal is None else Rejected(refusal.what, hint=refusal.hint)

    def __call__(
        self,
        code: int,
        first: str | None,
        second: str | None,
        database: str | None,
        inside: str | None,
    ) -> int:
        action = Action(code, first or "", second or "", database or "", inside or "")
        if self.actions is not None:
            self.actions.append(action)
        if self.caller is Caller.OWN:
            return apsw.SQLITE_OK
        refusal = refused(action, has_argument=second is not None)
        # Each SELECT refreshes the guarded tables, before SQLite asks about its columns.
        if code == apsw.SQLITE_SELECT:
            self._guarded = self._read_guarded(self.is_one_shard)
        elif self._guarded and code == apsw.SQLITE_READ:
            refusal = self._guarded.get(action.first.lower(), refusal)
        if refusal is None:
            return apsw.SQLITE_OK
        self.refusal = self.refusal or refusal
        return apsw.SQLITE_DENY


def refused(action: Action, *, has_argument: bool) -> Refusal | None:
    """Why a client may not perform this action, or None if it may."""
    code = action.code
    if code == apsw.SQLITE_PRAGMA:
        return _refused_pragma(action.first.lower(), action.second, has_argument=has_argument)
    if code in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH):
        return Refusal(
            "ATTACH and DETACH are not supported, because other files are not replicated",
            "A cluster holds one database. Use a second connection, or temporary tables.",
        )
    if code == apsw.SQLITE_CREATE_TEMP_TRIGGER or (
        action.database == "temp" and code in _NEVER_TEMPORARY
    ):
        return Refusal(
            "temporary triggers and temporary virtual tables are not supported",
            "Create an ordinary one, and drop it afterwards.",
        )
    if code == apsw.SQLITE_CREATE_VTABLE and action.second.lower() not in MODULES:
        return Refusal(
            f"virtual tables of module {action.second} are not replicated",
            f"These are: {', '.join(sorted(MODULES))}.",
        )
    if code == apsw.SQLITE_DROP_TABLE and action.first.lower().startswith("sqlite_stat"):
        return Refusal(
            "statistics tables can only be changed by ANALYZE", "Run ANALYZE to renew them."
        )
    if code in (apsw.SQLITE_ANALYZE, apsw.SQLITE_REINDEX) or (code, action.first) in _RECEIPTS:
        return None  # Without a name, ANALYZE and REINDEX go over all tables.
    if code == apsw.SQLITE_READ and action.first.startswith(SITE):
        return None
    # For ALTER TABLE, `first` is the database and `second` is the table.
    object_name = action.second if code == apsw.SQLITE_ALTER_TABLE else action.first
    # Sharded clients may list the prepared transactions, but not read their changes.
    if code == apsw.SQLITE_READ and (object_name, action.second) == (shards.PREPARED_TABLE, "id"):
        return None
    is_second_a_table = code in (apsw.SQLITE_CREATE_TRIGGER, apsw.SQLITE_CREATE_INDEX)
    if is_reserved(object_name) or (is_second_a_table and is_reserved(action.second)):
        return Refusal(
            f"names that begin with {OWN} are reserved for primacy", "Choose another name."
        )
    return None


def is_reserved(name: str) -> bool:
    """Whether a name is closed to clients. Sharding keeps its tables through ordinary SQL."""
    return name.lower().startswith(OWN) and not name.startswith(shards.PREFIX)


def _refused_pragma(name: str, argument: str, *, has_argument: bool) -> Refusal | None:
    if name in PRAGMAS_WRITTEN or name in PRAGMAS_WITH_ARGUMENT:
        return None
    if (name in PRAGMAS_READ or name in FLAGS) and not has_argument:
        return None
    if name in PRAGMAS_READ:
        return Refusal(
            f"PRAGMA {name} = {argument} would change only one server",
            "Remove the pragma.",
        )
    if name in PER_CLIENT:
        return Refusal(f"PRAGMA {name} is not allowed inside another statement", "Run it alone.")
    return Refusal(
        f"PRAGMA {name} is not allowed",
        f"The supported pragmas are: {', '.join(sorted(PRAGMAS_READ | PER_CLIENT))}.",
    )
