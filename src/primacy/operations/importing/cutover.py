"""Proves that the copy equals the source, closes the source, and opens the copy.

Reading all rows takes too long for a pause of the application, and logical replication does not
carry everything. A *followed* table receives its changes through the subscription. All else is
*late*: the other tables, sequences, large objects and the configuration rows of extensions.

The caller has found the two sides' definitions equal. An online cutover then has these steps:

1. Pause the source's writers, let the copy catch up, and take a snapshot on each side.
2. While writes go on, compare the followed tables in these snapshots. Copy what is late, and
   refresh the materialized views, which thus show one moment of the source.
3. Pause the writers again, let the copy catch up, and copy the late changes since step 1. Refresh
   the views again if that has proved quick.
4. Check that no definition has changed, and that nothing can have bypassed the subscription.
5. Close the source, which ends the pause. Then open the copy.

The followed tables were equal in step 2, and by step 4 the subscription has carried every change
since. The rest is compared while nobody can write. A failure before step 5 lets the writers go on,
and a failure within it leaves both sides closed, so the two never both accept writes.

To *close* a database is to make the import's triggers, its *gate*, refuse writes. An offline import
has closed the source already. It needs no pause, and all its tables are late.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from primacy.clock import SystemClock
from primacy.engines.seed import Report
from primacy.errors import Conflict
from primacy.operations.importing import comparing, following, gate, views
from primacy.operations.importing.catalog import Relation, configuration_relations, relations
from primacy.operations.importing.definitions import Watch
from primacy.operations.importing.servers import SNAPSHOT, Connection

QUICK_REFRESH_S = 2.0
_CLOCK = SystemClock()


class Cutover(msgspec.Struct, frozen=True, kw_only=True):
    table_count: int = 0
    pause_s: float = 0.0
    roles_without_password: Sequence[str] = ()
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """One cutover. Each `Watch` notices changes of the definitions on its side."""

    source: Connection
    copy: Connection
    """The loader's connection to the copy."""
    admin: Connection
    """The superuser's connection to the copy."""
    source_watch: Watch
    copy_watch: Watch
    copy_roles: Callable[[], object]
    """Brings the cluster's roles and settings up to date."""
    report: Report

    def offline(self, closed_at_s: float) -> Cutover:
        found = self._relations()
        self._take_snapshots()
        self._copy_and_commit(found)
        self._require_unchanged(self.copy_watch)
        self._settle_source()
        return self._open(found, closed_at_s, [])

    def online(self, holder: Connection, pause_max_s: float) -> Cutover:
        """`holder` is another connection to the source, which holds the pauses."""
        source, copy, report = self.source, self.copy, self.report
        stream = following.stream_version(source, self.admin)
        found = self._relations()
        names = following.followed_tables(source, self.admin)
        followed = [each for each in found if (each.schema, each.name) in names]
        late = [each for each in found if (each.schema, each.name) not in names]

        following.catch_up_closely(source, copy, report)
        with gate.paused(holder, pause_max_s):
            following.catch_up(source, copy, pause_max_s, report)
            self._take_snapshots()
        comparing.require_equal(source, copy, followed, report)
        warnings = []
        if self._copy_and_commit(late) > min(QUICK_REFRESH_S, pause_max_s / 4):
            late = [each for each in late if each.kind != "m"]
            warnings.append(
                "the materialized views take too long to refresh in the pause, so they lack what"
                " was written during this command. Refresh them if that matters."
            )

        # Checking now spares the pause a dump of the schema, unless a catalog changes again.
        self._require_unchanged(self.copy_watch, self.source_watch)
        following.catch_up_closely(source, copy, report)
        paused_at_s = _CLOCK.now_s()
        with gate.paused(holder, pause_max_s):
            following.catch_up(source, copy, pause_max_s, report)
            self._require_unchanged(self.copy_watch)  # A refresh will change its catalogs.
            self._take_snapshots()
            self._copy_and_commit(late)
            self._settle_source()
            if following.stream_version(source, self.admin) != stream:
                raise _changed_meanwhile()
            gate.set_source(holder, is_closed=True)
        return self._open(found, paused_at_s, warnings)

    def _relations(self) -> list[Relation]:
        """Return the source's tables, sequences and materialized views.

        Raises `Conflict` if a table lacks the gate.
        """
        if not all(each.has_gate for each in relations(self.source, "rp")):
            raise _changed_meanwhile()
        return relations(self.source, "rSm")

    def _take_snapshots(self) -> None:
        self.source.execute(SNAPSHOT)
        self.copy.execute(SNAPSHOT)

    def _copy_and_commit(self, late: Sequence[Relation]) -> float:
        """Copy what is late, and end both snapshots. Return the seconds that the views took."""
        source, copy, report = self.source, self.copy, self.report
        comparing.make_equal(source, copy, [*configuration_relations(source), *late], report)
        comparing.copy_large_objects(source, copy, report)
        began_s = _CLOCK.now_s()
        if failures := views.refresh(source, copy, late, report):
            problem, remedy = views.describe(*failures[0])
            raise Conflict(problem, hint=f"{remedy} Change a definition on both sides alike.")
        refresh_s = _CLOCK.now_s() - began_s
        copy.execute("COMMIT")
        source.execute("COMMIT")
        return refresh_s

    def _require_unchanged(self, *watches: Watch) -> None:
        if any(each.has_changed() for each in watches):
            raise _changed_meanwhile()

    def _settle_source(self) -> None:
        """Deal with what the gate does not stop: roles, definitions and subscriptions."""
        self.copy_roles()
        self._require_unchanged(self.source_watch)
        gate.require_no_subscription(self.source)

    def _open(self, found: Sequence[Relation], since_s: float, warnings: list[str]) -> Cutover:
        gate.set_copy(self.admin, is_closed=False)
        tables = [each for each in found if each.kind == "r"]
        pause_s = round(_CLOCK.now_s() - since_s, 3)
        return Cutover(table_count=len(tables), pause_s=pause_s, warnings=warnings)


def _changed_meanwhile() -> Conflict:
    return Conflict("the schema was changed during the cutover", hint="Run the command again.")
