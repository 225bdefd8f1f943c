"""Refuses a statement unless all stored code that it runs is known to find its rows on its shard.

Code may read reference tables anywhere, and use unsharded tables on the first shard. It may use a
sharded table only for one key: that of its row, or one that the user has declared.

The router cannot rewrite stored code, so a function that sums a sharded table would silently sum
one shard's rows. `_Checker` walks everything that a statement can reach: routines, views, and the
policies, defaults and triggers of its tables. A `Site` carries what is known about the place where
each piece runs. Code is *confined* if it uses only one key, which `confinement.py` proves or the
user *declares* with `primacy shard function`.

`Uses` is what some code calls, reads and writes. Its `reads` include the written tables, and its
`unknown` says why it may use more. A declaration's `table` is empty if the code uses no sharded
table, and its `parameter` is empty if the key is that of the row for which the code runs.
"""

from dataclasses import dataclass, replace

from primacy.sharding.map.model import Table
from primacy.sharding.query.analysis.code import SCHEMA_COMMANDS, Uses, named, scan
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.routines.confinement import assigns_key, is_confined, replaces_row

_TRANSACTION_COMMANDS = {"COMMIT", "ROLLBACK", "START", "XA"}


@dataclass(frozen=True)
class Site:
    """Where and for what some code runs."""

    label: str
    """The code in an error message, such as "the function total"."""
    name: str
    """The name by which it can be declared, if it has one."""
    is_on_first: bool
    """Whether it can run only on the first shard."""
    table: str = ""
    """The sharded table for one of whose keys it runs."""
    is_confined: bool = False
    """Whether it is known to use only that key."""
    is_declared: bool = False
    """Whether the user has vouched for it, and so for the routines that it calls."""
    is_for_row: bool = False
    """Whether it runs for one row, as a trigger, a policy or a default does."""
    may_write_copies: bool = False
    """Whether it runs in a write to a reference table, whose changes reach all copies."""


def check_statement(context: Context, uses: Uses) -> set[str]:
    """Check the code that a statement runs. Returns the routines that it must route by key."""
    checker = _Checker(context)
    keyed = checker.statement(uses, is_on_first=_is_on_first(context, uses))
    context.checked |= checker.seen
    return keyed


def check_block(context: Context, code: str, label: str, *, is_on_first: bool = True) -> None:
    """Check code that has no name, such as a DO block."""
    _Checker(context).code(code, Site(label, "", is_on_first))


def _is_on_first(context: Context, uses: Uses) -> bool:
    """Whether no shard but the first can take part. A plan is not kept when that changes."""
    with_views = Uses()
    with_views.add(uses)
    for relation in uses.reads.values():
        if relation.view:
            with_views.add(named(context.catalog, relation.view))
    declared = (context.catalog.declarations.get(name) for name in with_views.calls)
    tables = [context.map.table(each.table) for each in declared if each and each.parameter]
    tables += map(context.table_of, with_views.reads.values())
    return all(_is_only_on_first(context, each) for each in tables if each and each.is_sharded)


def _is_only_on_first(context: Context, table: Table) -> bool:
    return context.map.shards_of(table) == (context.map.first_shard,)


class _Checker:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._catalog = context.catalog
        self.seen = set[object]()

    def _is_new(self, *key: object) -> bool:
        """Whether this check has yet to be made, for this statement or an earlier one."""
        is_new = key not in self.seen and key not in self._context.checked
        self.seen.add(key)
        return is_new

    def statement(self, uses: Uses, *, is_on_first: bool, views: tuple[str, ...] = ()) -> set[str]:
        """Check the code that a statement reaches, and return the routines to route by key.

        The tables that it and its views name need no check, because the planner routes those.
        """
        context = self._context
        site = Site("the statement", "", is_on_first)
        self._check_readable(uses, site)
        keyed = set[str]()
        for name in sorted(uses.calls & self._catalog.routines.keys()):
            if (declared := self._catalog.declarations.get(name)) and declared.parameter:
                keyed.add(name)
                self._routine(name, replace(site, table=declared.table, is_confined=True))
            else:
                self._routine(name, site)
        for name, relation in uses.reads.items():
            self._attached(relation, site, is_written=name in uses.writes)
            if relation.view and name not in views:
                inner = scan(self._catalog, relation.view)
                inner.writes = inner.reads if name in uses.writes else {}
                is_whole = all(t.scheme == "unsharded" for t in context.mentioned(relation.view))
                keyed |= self.statement(
                    inner, is_on_first=is_on_first or is_whole, views=(*views, name)
                )
        return keyed

    def _routine(self, name: str, caller: Site) -> None:
        """Check a routine that `caller` calls. It starts as confined only if that is declared."""
        site = replace(caller, label=f"the routine {name}", name=name)
        declared = self._catalog.declarations.get(name)
        if declared and declared.parameter and not caller.is_confined:
            raise refused(
                f"{caller.label} calls {name}, which has to run on the shard of its key",
                f"Call {name} directly, or declare the caller with `primacy shard function`.",
            )
        site = self._declared(replace(site, is_confined=caller.is_declared), name)
        if self._is_new(site):
            self.code(self._catalog.routines[name], site, self._catalog.unreadable.get(name, ""))

    def _declared(self, site: Site, *names: str) -> Site:
        """Apply the user's declaration, if there is one for the names."""
        for name in names:
            if (declared := self._catalog.declarations.get(name.lower())) is None:
                continue
            if not declared.table:
                return replace(site, is_declared=True)
            if not self._is_colocated(declared.table, site.table) or not (
                declared.parameter or site.is_for_row
            ):
                raise refused(
                    f"{name} is declared to concern one key of {declared.table},"
                    " but does not run for such a key here",
                    "Change its declaration with `primacy shard function`.",
                )
            return replace(site, is_declared=True, is_confined=True)
        return site

    def _is_colocated(self, one: str, other: str) -> bool:
        ours, theirs = self._context.map.table(one), self._context.map.table(other)
        return bool(ours and theirs and ours.is_colocated_with(theirs))

    def code(self, code: str, site: Site, unreadable: str = "") -> None:
        """Check stored code, and all that it reaches. `unreadable` says why its text is unknown."""
        uses = named(self._catalog, code)
        uses.unknown = uses.unknown if site.is_declared else unreadable or uses.unknown
        self._check_readable(uses, site)
        for table in map(self._context.table_of, uses.locks.values()):
            has_copies = table.scheme == "reference" and len(self._context.map.shards) > 1
            if has_copies and not site.may_write_copies:
                raise refused(
                    f"{site.label} would lock only one copy of the reference table {table.name}",
                    "Use FOR SHARE, or send the SELECT ... FOR UPDATE directly.",
                )
        for name, relation in uses.reads.items():
            if not relation.view:
                self._check_table(relation, site, is_written=name in uses.writes)
            self._attached(relation, site, is_written=name in uses.writes)
        for name in sorted(uses.calls & self._catalog.routines.keys()):
            self._routine(name, site)

    def _check_readable(self, uses: Uses, site: Site) -> None:
        """Refuse code that cannot be examined, or whose commands must not run on just one shard."""
        context = self._context
        if len(context.map.shards) == 1:
            return
        if site.table and not site.is_for_row and uses.commands & _TRANSACTION_COMMANDS:
            raise refused(
                f"{site.label} ends its transaction, after which its rows could be moved",
                "Commit in the application.",
            )
        if site.is_declared:
            if uses.unknown and context.is_mysql and not site.is_on_first:
                raise refused(
                    f"{site.label} {uses.unknown}, so on MariaDB and MySQL it can run only on the"
                    " first shard",
                    "Write its statements out.",
                )
        elif uses.unknown:
            raise refused(
                f"{site.label} {uses.unknown}, so it may need rows of other shards",
                _declaration_hint(site),
            )
        elif commands := uses.commands & SCHEMA_COMMANDS:
            raise refused(
                f"{site.label} would run {min(commands)} on one shard only",
                "Send schema changes as statements of their own.",
            )

    def _check_table(self, relation: Relation, site: Site, *, is_written: bool) -> None:
        """Refuse a use of a table whose rows, or whose other copies, may be on other shards."""
        table = self._context.table_of(relation)
        if table.is_sharded and not (
            site.is_confined and self._is_colocated(table.name, site.table)
        ):
            is_apart = bool(site.table) and not self._is_colocated(table.name, site.table)
            raise refused(
                f"{site.label} would see only one shard's rows of {table.name}"
                + (", which is distributed differently" if is_apart else ""),
                "Co-locate the tables." if is_apart else _declaration_hint(site, table.name),
            )
        is_everywhere = relation.is_of_extension and not is_written
        if table.scheme == "unsharded" and not (site.is_on_first or is_everywhere):
            raise refused(
                f"{site.label} uses {table.name}, which is distributed differently:"
                " only the first shard has its rows",
                f"Run `primacy shard table {table.name} --reference`, or shard it as well.",
            )
        if table.scheme == "reference" and is_written and not site.may_write_copies:
            raise refused(
                f"{site.label} would change only one copy of the reference table {table.name}",
                "Send that statement directly.",
            )

    def _attached(self, relation: Relation, caller: Site, *, is_written: bool) -> None:
        """Check the code that runs when a table is used."""
        if relation.policies and self._is_new(relation.name, caller.is_on_first, is_written):
            site = self._site_of(relation)
            if self._context.table_of(relation).scheme == "reference" and not is_written:
                site = replace(site, is_on_first=caller.is_on_first)
            for name, code in relation.policies.items():
                policy_site = replace(
                    site, label=f"the policy {name} on {relation.name}", name=name
                )
                self._for_row(relation, code, self._declared(policy_site, name), is_condition=True)
        if is_written and self._is_new(relation.name):
            for each in self._catalog.changed_with(relation):
                self._written(each)

    def _written(self, relation: Relation) -> None:
        """Check the defaults, constraints and triggers that a write to a table runs."""
        site = self._site_of(relation)
        table = self._context.table_of(relation)
        self._for_row(relation, relation.expressions, site, is_condition=True)
        for name, code in relation.triggers.items():
            function = relation.trigger_functions.get(name, name)
            trigger_site = replace(
                site,
                label=f"the trigger {name} on {relation.name}",
                name=function,
                may_write_copies=table.scheme == "reference",
            )
            trigger_site = self._declared(trigger_site, function, name)
            if table.is_sharded:
                definition = self._catalog.definitions.get(f"trigger {relation.name}.{name}", "")
                self._check_trigger(table, code, definition, trigger_site)
            self._for_row(relation, code, trigger_site, self._catalog.unreadable.get(function, ""))

    def _check_trigger(self, table: Table, code: str, definition: str, site: Site) -> None:
        """Refuse a trigger that may change the shard key, or that needs the rows of all shards.

        Only PostgreSQL has a `definition`, transition tables, and rows as values.
        """
        if " AFTER " not in definition and assigns_key(self._context, table, code):
            raise refused(
                f"{site.label} changes the shard key {table.key} after the row has been routed",
                "Compute the key in the statement.",
            )
        if site.is_confined or site.is_on_first:
            return
        if " REFERENCING " in definition:
            raise refused(
                f"{site.label} would see only one shard's rows in its transition table",
                _declaration_hint(site),
            )
        if " BEFORE " in definition and replaces_row(self._context, code):
            raise refused(
                f"{site.label} replaces the whole row, and so perhaps its shard key",
                _declaration_hint(site),
            )

    def _site_of(self, relation: Relation) -> Site:
        table = self._context.table_of(relation)
        return Site(
            f"a default or constraint of {relation.name}",
            "",
            _is_only_on_first(self._context, table),
            table.name if table.is_sharded else "",
            is_for_row=True,
        )

    def _for_row(
        self,
        relation: Relation,
        code: str,
        site: Site,
        unreadable: str = "",
        *,
        is_condition: bool = False,
    ) -> None:
        """Check code that runs for one row, after trying to prove that it is confined."""
        if site.table and not site.is_confined:
            is_safe = is_confined(self._context, relation, code, is_condition=is_condition)
            site = replace(site, is_confined=is_safe)
        self.code(code, site, unreadable)


def _declaration_hint(site: Site, table: str = "") -> str:
    if not site.name:
        return "Send its statements directly."
    command = f"primacy shard function {site.name}"
    if site.table and site.is_for_row:
        return f"If it uses only its row's key, run `{command} --table {site.table} --per-row`."
    if site.is_for_row and table:
        return "Co-locate the tables."
    if table:
        return f"If it concerns one key, run `{command} --table {table} --key PARAMETER`."
    return f"If it uses no declared table, run `{command} --unsharded`."
