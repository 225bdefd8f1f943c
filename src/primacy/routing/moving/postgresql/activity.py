"""Keeps account of what a session's statements, and the code they reach, may have done. No I/O.

Each statement has a `Usage`, which consists of *traits* and *nodes*. A trait is a direct effect,
such as changing a setting. A node is a use of an object that may run stored code, written as a
letter for the kind of use and then the name. `Findings` is a mutable set of both. The work is
divided so that a passing request costs little:

1. While requests pass, their usages are collected in `used`.
2. Once the session is idle, `account` looks their nodes up in a snapshot of the stored code, and
   applies all traits to the attributes of `Activity`.
3. `check` then rejects state that cannot move, and `is_changed` says whether the server has to be
   asked for the rest.

A trait has a `kind`, a `name` such as that of the setting, and an `origin`, which names the stored
code that causes it and is empty for the session's own statement. A *custom* setting has a dot in
its name. The server does not list those, so each has to be asked for by name. A *weak* commit is
one that has not waited for a replica.
"""

from collections.abc import Iterable

from primacy.routing.moving.postgresql import known, traits
from primacy.routing.moving.postgresql.catalog import Snapshot
from primacy.routing.moving.postgresql.code_graph import LOGIN, CodeGraph
from primacy.routing.moving.postgresql.sql_code import Assignment
from primacy.routing.moving.postgresql.sql_text import Usage
from primacy.routing.moving.postgresql.traits import ANY, Findings, Kind, Trait
from primacy.routing.moving.reasons import Ended, Unmovable

USAGES_MAX = 200
NODES_MAX = 20_000
"""A session that has used more names is assumed to have used any."""
SETTINGS_MAX = 1000
FUNCTIONS_MAX = 1000
ROLES_MAX = 20

COMPUTED_SETTING = "may have set a setting under a computed name (see router.custom_settings)"

_ANY_NODE = {kind + ANY for kind in (traits.CALL, traits.READ, *traits.EVERY_WRITE)} | {
    traits.DEFINITION
}
_CLEARED_BY_DISCARD = (Kind.COMPUTES_SETTING, Kind.SETS, Kind.SEQUENCE)


class Activity:
    """Statements are noted as they pass. `account` later resolves their names in the database."""

    def __init__(self) -> None:
        self.used: set[Usage] = set()
        self._recent = Findings({LOGIN})
        """What has been run since the last `account`, apart from `used`."""
        self._discarded: set[bytes] = set()
        """The nodes used since the last `account`, but before a DISCARD ALL."""
        self._touched: set[bytes] = set()
        """The nodes used before the last `account`."""
        self._functions: dict[bytes, Findings] = {}
        """What each function does that the session has defined since the last `account`."""
        self.graph = CodeGraph()
        """The code at the last `account`, since the session may have run some that is now gone."""
        self.is_changed = False
        """Whether the server may list another state than when it was last asked."""
        self.settings: set[bytes] = set()
        """The custom settings that the session has set, if only for a transaction."""
        self.mentioned: set[bytes] = set()
        """Further names to ask for, which cost nothing if the session does not have them."""
        self.chosen: set[bytes] = set()
        """The settings that it has set and not reset, perhaps to the value that they had."""
        self.roles: dict[bytes, None] = {}
        """The roles that it has assumed, under which it may have set what its login may not."""
        self.has_used_sequences = False
        self.commits_wait = True
        """Whether the session's `synchronous_commit` makes commits wait for a replica."""
        self.has_weak_commits = False
        """Whether it may have commits that no replica had when they returned."""
        self.unlogged: list[bytes] = []
        """The unlogged relations with contents that it may have used."""
        self._has_written = False
        """Whether the statements of the last `account` may have written."""
        # The first cause of a setting under a computed name, and the causes of other state that the
        # server cannot list. `check` reports them.
        self._computed: Trait | None = None
        self._other_state: dict[bytes, Trait] = {}

    # ---- while requests pass

    def add(self, trait: Trait) -> None:
        self._recent.traits.add(trait)

    def add_unknown_code(self) -> None:
        self._recent.add_unknown_code()

    def add_setting(self, name: bytes | None, value: bytes | None, *, is_local: bool) -> None:
        """Note an assignment. A `name` of None is a computed one, and a `value` of None a reset."""
        self._recent.add_setting(name, value, is_local=is_local)
        if len(self._recent.traits) > 2 * SETTINGS_MAX:
            self._absorb(self._recent.traits)
            self._recent.traits &= {traits.WRITES, Trait(Kind.WEAK_COMMIT)}

    def on_assignment(self, assignment: Assignment) -> None:
        """Note a role that the session assumes, and remove a reset setting from `chosen`."""
        name, value, is_local = assignment
        if name == b"role" and value and value != ANY and len(self.roles) < ROLES_MAX:
            self.roles[value] = None
        # A RESET cancels the earlier assignments, so those have to be applied first.
        if value is None and not is_local:
            self.fold()
            kept = [each for each in self._recent.traits if each.kind is Kind.SETS]
            self._absorb(kept)
            self._recent.traits.difference_update(kept)
            self.chosen = set() if name == b"all" else self.chosen - {name}

    def on_special(self, usage: Usage) -> None:
        """Note the functions that a statement defines, and calls that undo an earlier one."""
        for function, findings in usage.functions:
            if len(self._functions) < FUNCTIONS_MAX:
                self._functions[function] = findings
        for undoing, function in known.UNDOING_FUNCTIONS.items():
            if traits.CALL + undoing in usage.nodes:
                self.fold()
                self._recent.traits.discard(Trait(Kind.OTHER_STATE, function + b"()"))
                self._other_state.pop(function + b"()", None)

    def has_set(self, name: bytes) -> bool:
        """Whether the session has ever set this custom setting."""
        self.fold()
        recent = (each.name for each in self._recent.traits if each.kind is Kind.SETS)
        return name in self.settings or name in recent

    def on_discard_all(self) -> None:
        """Forget the settings and sequence values, which DISCARD ALL clears."""
        self.fold()
        recent = self._recent
        self._absorb(recent.traits)
        recent.traits = {each for each in recent.traits if each.kind not in _CLEARED_BY_DISCARD}
        self._discarded = _bounded(self._discarded | recent.nodes)
        recent.nodes = set()
        self.chosen.clear()
        self._computed, self.has_used_sequences = None, False

    def fold(self) -> None:
        """Merge the collected usages into `_recent`, whose size is bounded."""
        recent = self._recent
        for usage in self.used:
            recent.nodes |= usage.nodes
            recent.traits |= usage.traits
        self.used.clear()
        recent.nodes = _bounded(recent.nodes)
        if len(recent.traits) > 2 * SETTINGS_MAX:
            # This makes `add_setting` absorb the traits, and assumes a computed name.
            self.add_setting(None, ANY, is_local=True)

    # ---- once the session is idle

    def nodes(self) -> set[bytes]:
        """Return all nodes through which the session may have run stored code."""
        self.fold()
        defined = (each.nodes for each in self._functions.values())
        return self._recent.nodes.union(self._discarded, self._touched, *defined)

    def account(self, snapshot: Snapshot) -> None:
        """Apply the traits of the recent statements, and of the stored code that they reach.

        `snapshot` has to be newer than the last statement, and complete for `nodes`.
        """
        self.fold()
        recent, graphs = self._recent, {self.graph, snapshot.graph}
        for function, findings in self._functions.items():
            self.mention(findings.traits)
            if function in recent.nodes:
                recent.nodes |= findings.nodes
                recent.traits |= findings.traits
        all_traits = recent.traits.union(*(graph.traits_of(recent.nodes) for graph in graphs))
        for graph in graphs:
            earlier = graph.traits_of(self._discarded)
            all_traits |= {each for each in earlier if each.kind not in _CLEARED_BY_DISCARD}
        self._absorb(all_traits)
        self.mention(each for each in all_traits if each.kind is Kind.MENTIONS)
        self._has_written = traits.WRITES in all_traits
        if Trait(Kind.WEAK_COMMIT) in all_traits or not self.commits_wait:
            self.has_weak_commits |= self._has_written
        self._touched = _bounded(self._touched | recent.nodes | self._discarded)
        self.unlogged = self._unlogged_in(snapshot)
        self._recent, self._discarded, self._functions = Findings(), set(), {}
        self.graph = snapshot.graph

    def foresee(self, snapshot: Snapshot) -> Activity:
        """Return the account as it would be now, for a session that may still be running."""
        self.fold()
        copy = Activity()
        copy._recent = Findings(set(self._recent.nodes), set(self._recent.traits))
        copy._discarded, copy._touched, copy.graph = self._discarded, self._touched, self.graph
        copy._computed, copy._other_state = self._computed, dict(self._other_state)
        copy.is_changed, copy.settings = self.is_changed, set(self.settings)
        copy.account(snapshot)
        return copy

    def on_read(self, *, commits_wait: bool) -> None:
        """The server has just listed the state, after `account`."""
        self.is_changed, self.commits_wait = False, commits_wait
        self.has_weak_commits |= self._has_written and not commits_wait

    def _unlogged_in(self, snapshot: Snapshot) -> list[bytes]:
        if not snapshot.unlogged:
            return []
        used = (
            each for each in snapshot.graph.traits_of(self._touched) if each.kind is Kind.UNLOGGED
        )
        return sorted(name for each in used for name in snapshot.unlogged.get(each.name, ()))

    def mention(self, found: Iterable[Trait]) -> None:
        """Add the custom settings that the traits name to `mentioned`. Their names have a dot."""
        naming = (Kind.SETS, Kind.DEFINES, Kind.MENTIONS)
        if len(self.mentioned) < SETTINGS_MAX:
            self.mentioned |= {name for kind, name, _ in found if kind in naming and b"." in name}

    def _absorb(self, found: Iterable[Trait]) -> None:
        """Apply traits to the attributes. Applying one again changes nothing."""
        for trait in sorted(found, key=lambda each: each.origin):
            kind, name = trait.kind, trait.name
            if kind in (Kind.SETS, Kind.DEFINES) and b"." in name:
                self.is_changed |= name not in self.settings  # Even a local one stays defined.
                self.settings.add(name)
            if kind is Kind.SETS:
                self.chosen.add(name)
            elif kind is Kind.CHANGES:
                self.is_changed = True
            elif kind is Kind.COMPUTES_SETTING:
                self._computed = self._computed or trait
            elif kind is Kind.OTHER_STATE:
                self._other_state.setdefault(name, trait)
            elif kind is Kind.SEQUENCE:
                self.has_used_sequences = True
        if max(len(self.settings), len(self.chosen)) > SETTINGS_MAX:
            self.settings, self.chosen = set(), set()
            self.is_changed, self._computed = True, Trait(Kind.COMPUTES_SETTING)

    def check(self, *, knows_all_settings: bool) -> None:
        """Raise `Unmovable` for state that the server cannot list."""
        for _, name, origin in self._other_state.values():
            through = f"{text(origin)}, which uses " if origin else ""
            raise Unmovable(Ended.OTHER_STATE, f"it has used {through}{text(name)}")
        if self._computed is not None and not knows_all_settings:
            setter = text(self._computed.origin) or "it"
            raise Unmovable(Ended.SETTING, f"{setter} {COMPUTED_SETTING}")


def _bounded(nodes: set[bytes]) -> set[bytes]:
    """Replace a set that is too large with nodes that stand for any name."""
    if len(nodes) <= NODES_MAX:
        return nodes
    others = sorted(
        each for each in nodes if each[:1] in (LOGIN, traits.OPERATOR, traits.UNKNOWN_CODE)
    )
    return _ANY_NODE | set(others[: NODES_MAX // 2])


def text(name: bytes) -> str:
    return name.decode(errors="replace")
