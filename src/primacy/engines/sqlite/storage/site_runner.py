"""Extends the statement runner for a cluster that is, or may become, a linked site.

The package `merge` is imported only when the database has a site's tables or is about to get them.

A *linked site* is one of several clusters that all accept writes and merge each other's changes.
There, this runner lets `merge/linked_writer.py` adapt each write and publish each schema change. It
also handles `SITE_CALL`, through which links and commands reach the writer.

To *publish* a change is to log it as a message for the other sites. A `Plan` says how one SQL text
is run and logged, and its `form` is the kind of statement. `SITE` is the table whose presence shows
that the database is a site.

Two things are called rules. `self._rules`, from `Runner`, is the connection's authorizer, which
knows whether a statement is a client's or primacy's own. `metadata.rules` has the columns' rules
for merging.
"""

from collections.abc import Callable

from primacy.engines.sqlite.storage.authorizer import Caller
from primacy.engines.sqlite.storage.images import Params
from primacy.engines.sqlite.storage.results import Result
from primacy.engines.sqlite.storage.runner import Runner
from primacy.engines.sqlite.storage.schema import SITE
from primacy.engines.sqlite.storage.statements import Facts, Form, Plan
from primacy.errors import Rejected
from primacy.sqlwire.feed import LINEAGE_FILE
from primacy.sqlwire.keywords import first_word
lazy from primacy.engines.sqlite.storage.merge.linked_writer import LinkedWriter
lazy from primacy.engines.sqlite.storage.merge.requests import handle

SITE_CALL = "CALL primacy_site(?)"
"""Its parameter is an encoded `merge.messages.Request`, and its result an encoded `Reply`."""

_CALL_PLAN = Plan(form=Form.WRITE, columns=("reply",))
_SCHEMA_FORMS = (Form.DEFINE, Form.CREATE_FROM_QUERY, Form.RUN_AGAIN, Form.LOAD_SCHEMA)


class SiteRunner(Runner):
    """Call `start` before the first statement."""

    _linked: LinkedWriter | None = None

    def start(self, wall_s: Callable[[], float]) -> None:
        self._wall_s = wall_s
        if SITE in self._recording.schema.tables:
            self._attach()

    def is_quick(self, sql: str, params: Params) -> bool:
        """Whether a statement is known to do bounded, deterministic work. `SITE_CALL` never is."""
        known = self._quick.get(sql)
        return (sql != SITE_CALL and super().is_quick(sql, params)) if known is None else known

    def carry_out(self, plan: Plan, sql: str, params: Params, *, rows_max: int) -> Result:
        """Run a statement as `Runner` does, and at a linked site also generate keys and publish."""
        if plan is _CALL_PLAN:
            return self._call(params)
        linked = self._linked
        run = super().carry_out
        if linked is None or not linked.is_enabled:
            return run(plan, sql, params, rows_max=rows_max)
        if plan.form is not Form.DEFINE_TEMPORARY:
            self._check_no_table_hidden()
        if plan.writes_temporary:
            result = run(plan, sql, params, rows_max=rows_max)
            if first_word(sql) != "DROP":
                self._check_no_table_hidden()
            return result
        if plan.form in _SCHEMA_FORMS:
            if "legacy_alter_table" in self.client.overrides and first_word(sql) == "ALTER":
                raise Rejected(
                    "a linked site does not support legacy_alter_table", hint="Turn the pragma off."
                )
            with linked.changing_schema():
                result = run(plan, sql, params, rows_max=rows_max)
                self._check_no_table_hidden()
                return result
        # Generated keys must not collide with another site's. The statement itself gets them by
        # being `rewritten`, and the inserts of its triggers through `in_triggers`.
        if plan.keyed_by_triggers:
            with linked.keys.in_triggers(plan.keyed_by_triggers):
                result = run(plan, plan.rewritten or sql, params, rows_max=rows_max)
        else:
            result = run(plan, plan.rewritten or sql, params, rows_max=rows_max)
        # A column's merge rule may refuse or adjust a value, which must happen in this statement.
        if plan.has_rules:
            linked.flush()
        return result

    def _check_no_table_hidden(self) -> None:
        """Refuse a temporary object that has the name of a permanent one.

        The statements that keep a site's metadata name tables without their database.
        """
        for name in self.client.temporary.entries:
            if name.lower() in self._recording.schema.texts:
                raise Rejected(
                    f"at a linked site, the temporary {name} cannot hide a permanent object",
                    hint="Give it another name.",
                )

    def _new_plan(self, sql: str, params: Params) -> Plan:
        return _CALL_PLAN if sql == SITE_CALL else super()._new_plan(sql, params)

    def _plan_of(self, facts: Facts) -> Plan:
        """Plan a statement as `Runner` does, and adapt a write for a linked site."""
        plan = super()._plan_of(facts)
        linked = self._linked
        if linked is not None and linked.is_enabled and plan.form is Form.WRITE:
            self._check_no_table_hidden()
            return plan if plan.writes_temporary else linked.adapt(plan, facts)
        return plan

    def _attach(self) -> LinkedWriter:
        """Create the `LinkedWriter`, which from now on observes every transaction."""
        linked = self._linked = LinkedWriter(
            self._connection,
            self._recording,
            self._rules,
            define=self._define_unpublished,
            wall_s=self._wall_s,
        )
        if (directory := self._settings.state_dir) and (directory / LINEAGE_FILE).exists():
            linked.lineage = (directory / LINEAGE_FILE).read_text()
        self._recording.observe(linked)
        return linked

    def _call(self, params: Params) -> Result:
        """Carry out a `SITE_CALL`, and return its reply as one row."""
        linked = self._linked or self._attach()
        # Cached plans depend on the merge rules and the schema, which the request may replace.
        merge_rules, schema = linked.metadata.rules, self._recording.schema
        reply = handle(linked, params)
        if linked.metadata.rules is not merge_rules or self._recording.schema is not schema:
            self.forget_plans()
        return Result(_CALL_PLAN.columns, [(reply,)], 0, self.client.last_rowid)

    def _define_unpublished(self, sql: str) -> None:
        """Run and log a schema change without sending it to other sites.

        A statement of primacy's own (`Caller.OWN`) is trusted to be one. Another site's statement
        runs as a client's and is checked. It may also have the form `RUN_AGAIN`, which is that of
        statements such as ANALYZE and REINDEX that every node runs for itself.
        """
        is_own = self._rules.caller is Caller.OWN
        form = Form.DEFINE if is_own else self._new_plan(sql, ()).form
        if form not in (Form.DEFINE, Form.RUN_AGAIN):
            raise Rejected(f"{sql[:80]!r} is not a schema change", hint="Check the sending site.")
        self._define(Plan(form=form), sql, ())
