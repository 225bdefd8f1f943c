"""The replicated state of one row. No I/O.

Each insert creates an instance of the row, and a delete removes the instances that its writer had
seen. In an instance, each column keeps the versions that no later write has seen. Concurrent
operations commute on this state, and the row's values are a function of the state alone.

A *stamp* is a write's unique logical time, and `seen` says which stamps its writer knew. If two
sites set a column to 1 and to 2 without seeing each other, both end with both versions. The
column's *rule* makes one value of them, by default that of the later stamp. A write that has seen
both replaces both.

Increments are not versions, but add to a register's `total`. An assignment stores the total that it
has seen as its `offset`, so only the increments that it has not seen are added to its value.

An update changes the instances that its writer had seen, and the row exists while it has an
instance. Causal delivery makes tombstones unnecessary: an update that finds no instance must be
concurrent with a delete. The rule that applies is the one stored in the latest version.

A *register* is one column of one instance. A row is *withheld* if a conflict keeps it out of the
table, and *pinned* if it stays withheld until it is written again.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import assert_never

from primacy.engines.sqlite.storage.images import Cell
from primacy.engines.sqlite.storage.merge import rules
from primacy.engines.sqlite.storage.merge.messages import (
    Assign,
    Edit,
    EditSet,
    Increment,
    Packed,
    UpdateRow,
    Values,
)
from primacy.engines.sqlite.storage.merge.stamps import Positions, has_seen

_PLAIN = Assign()


class Version(Packed):
    stamp: int
    content: Cell
    """A value or, under the set rule, the list of elements that this write still contributes."""
    rule: str = ""
    """The rule under which it was written. Empty for last writer wins."""
    offset: int | None = None
    """The register's total that this write replaced."""

    @property
    def value(self) -> Cell:
        return rules.format_set(self.content) if self.rule == rules.SET else self.content

    @property
    def elements(self) -> list[str]:
        return self.content if self.rule == rules.SET else rules.parse_set(self.content) or []


class Register(Packed):
    """One column of one instance."""

    versions: list[Version]
    """Oldest first."""
    total: int | None = None
    """The sum of all increments."""

    def apply(self, edit: Edit, value: Cell, instance: int, stamp: int, seen: Positions) -> None:
        """Apply the write with this `stamp` to the register of the instance `instance`."""
        match edit:
            case Increment():
                if edit.instance == instance:
                    self.total = rules.wrapped((self.total or 0) + edit.amount)
                return
            case Assign():
                kept = [each for each in self.versions if not has_seen(seen, each.stamp)]
                kept.append(Version(stamp, value, edit.rule, edit.offsets.get(instance)))
            case EditSet():
                kept = self._without({*edit.added, *edit.removed}, seen)
                kept.append(Version(stamp, edit.added, rules.SET))
            case _:
                assert_never(edit)
        self.versions = sorted(kept, key=lambda each: each.stamp)

    def _without(self, elements: set[str], seen: Positions) -> list[Version]:
        """Return the versions with `elements` removed from those that the writer had seen."""
        kept = []
        for version in self.versions:
            if not has_seen(seen, version.stamp):
                kept.append(version)
            elif rest := [each for each in version.elements if each not in elements]:
                kept.append(Version(version.stamp, rest, rules.SET))
        return kept


class Instance(Packed):
    """What one insert of a row has created, with all later writes to it."""

    inserted: int
    """The stamp of the insert, which identifies the instance."""
    columns: dict[str, int | Register] = {}  # noqa: RUF012 - msgspec copies it.
    """A bare stamp abbreviates a single plain version whose value is in the table. A column that
    is left out has the stamp of the insert."""
    updated: int = 0
    """The stamp of the latest update, or 0 if there has been none."""
    pinned_before: int = 0
    """The instance is pinned while all its writes have smaller stamps."""


Resolver = Callable[[str, list[Version]], Cell]
"""Runs the callback for a column's concurrent versions."""


def new_instance(stamp: int, values: Values, column_rules: dict[str, str]) -> Instance:
    """Create the instance of an insert. Only the columns with a rule need a register."""
    instance = Instance(stamp)
    for column, rule in column_rules.items():
        value = values[column]
        if value is None and rule == rules.COUNTER:
            continue
        if rule == rules.COUNTER:
            instance.columns[column] = Register([Version(stamp, 0)], value)
        else:
            content = rules.parse_set(value) if rule == rules.SET else value
            instance.columns[column] = Register([Version(stamp, content, rule)])
    return instance


def pin(instances: list[Instance], before: int) -> None:
    """Keep the row withheld until it has a write with a stamp of at least `before`."""
    for each in instances:
        each.pinned_before = max(each.pinned_before, before)


def is_pinned(instances: Sequence[Instance]) -> bool:
    """Whether a row stays withheld even if nothing is in its way."""
    return all(max(each.inserted, each.updated) < each.pinned_before for each in instances)


def last_write(instances: list[Instance], columns: Sequence[str] = ()) -> int:
    """The stamp of the latest write to one of these columns or, without them, to the row."""
    if not columns:
        return max(max(each.inserted, each.updated) for each in instances)
    found = (each.columns.get(column, each.inserted) for each in instances for column in columns)
    return max(each if isinstance(each, int) else each.versions[-1].stamp for each in found)


class RowState:
    """The instances of a row, together with the values that the table had before the change."""

    __slots__ = ("instances", "values")

    def __init__(self, instances: list[Instance], values: Values) -> None:
        self.instances = instances
        self.values = values

    def insert(self, instance: Instance, values: Values) -> None:
        """Add a concurrent insert of the same key."""
        # The table can hold only one value, so all instances need their own in registers.
        for column in self.values:
            self._registers(column)
            _expand(instance, column, values[column])
        self.instances = sorted([*self.instances, instance], key=lambda each: each.inserted)

    def observed(self, seen: Positions) -> list[Instance]:
        """The instances whose inserts the writer had seen."""
        return [each for each in self.instances if has_seen(seen, each.inserted)]

    def unseen_update(self, seen: Positions) -> int:
        """The stamp of the latest update that a delete discards without having seen it, or 0."""
        stamps = []
        for instance in self.observed(seen):
            stamps.append(instance.updated)
            for each in instance.columns.values():
                stamps += [each] if isinstance(each, int) else [it.stamp for it in each.versions]
        return max((stamp for stamp in stamps if not has_seen(seen, stamp)), default=0)

    def delete(self, seen: Positions) -> None:
        self.instances = [each for each in self.instances if not has_seen(seen, each.inserted)]

    def update(self, update: UpdateRow, stamp: int, seen: Positions) -> list[str]:
        """Apply an update. Returns the columns whose value has to be computed with `value_of`.

        The others take the value in `update.values`, where a counter's is replaced by its new sum.
        """
        targets = self.observed(seen)
        computed = []
        for instance in targets:
            instance.updated = max(instance.updated, stamp)
        for column, value in update.values.items():
            edit = update.edits.get(column, _PLAIN)
            # Two shortcuts avoid the general case below: a plain write over a bare stamp that it
            # has seen, and an increment of a simple counter.
            if edit is _PLAIN and len(self.instances) == 1:
                current = targets[0].columns.get(column, 0)
                if type(current) is int and has_seen(seen, current):
                    targets[0].columns[column] = stamp
                    continue
            elif type(edit) is Increment and (total := self._add(column, edit)) is not None:
                update.values[column] = total
                continue
            for instance in self.instances:
                register = _expand(instance, column, self.values[column])
                if instance in targets:
                    register.apply(edit, value, instance.inserted, stamp, seen)
            computed.append(column)
        return computed

    def _add(self, column: str, edit: Increment) -> int | None:
        """Increment a counter that has one integer version, and return its sum. Otherwise None."""
        instance = self.instances[0]
        register = instance.columns.get(column)
        is_only_instance = len(self.instances) == 1 and instance.inserted == edit.instance
        if not is_only_instance or type(register) is not Register or len(register.versions) > 1:
            return None
        base = register.versions[0]
        if type(base.content) is not int:
            return None
        register.total = rules.wrapped((register.total or 0) + edit.amount)
        return rules.wrapped(base.content + register.total - (base.offset or 0))

    def edit_for(self, column: str, rule: str, new: Cell) -> Edit | None:
        """Describe a local write under a rule. None stands for a plain assignment."""
        old = self.values[column]
        if rule == rules.COUNTER and type(new) is int and (old is None or type(old) is int):
            return Increment(self.instances[-1].inserted, rules.wrapped(new - (old or 0)))
        if rule == rules.SET:
            before = Counter(rules.parse_set(old))
            after = Counter(rules.parse_set(new))
            held = self._elements(column)
            added = [each for each in after if after[each] > before[each] or each not in held]
            return EditSet(added, sorted(held - after.keys()))
        offsets = {}
        for instance in self.instances:
            register = instance.columns.get(column)
            if type(register) is Register and register.total is not None:
                offsets[instance.inserted] = register.total
        rule = "" if rule == rules.COUNTER else rule
        return Assign(rule, offsets) if rule or offsets else None

    def versions_of(self, column: str) -> list[Version]:
        """The concurrent versions of a column, oldest first."""
        found = {each.stamp: each for it in self._registers(column) for each in it.versions}
        return [found[stamp] for stamp in sorted(found)]

    def value_of(self, column: str, resolve: Resolver) -> Cell:
        """Compute a column's value from its concurrent versions and increments.

        The latest version's rule decides, so sites agree even while a rule is changing.
        """
        versions = self.versions_of(column)
        rule = versions[-1].rule
        if rule == rules.SET:
            return rules.format_set(self._elements(column))
        if not rule or len(versions) == 1:
            value = versions[-1].value
        elif rule in (rules.MAX, rules.MIN):
            value = rules.extreme(rule, (each.value for each in versions))
        elif rule == rules.MULTI_VALUE:
            value = rules.all_values(each.value for each in versions)
        else:
            value = resolve(column, versions)
        if value is None or type(value) is int:
            for register in self._registers(column):
                total = register.total
                offset = register.versions[-1].offset
                if total != offset:
                    value = rules.wrapped((value or 0) + (total or 0) - (offset or 0))
        return value

    def compact(self, columns: list[str]) -> None:
        """Abbreviate registers that hold nothing but the table's value. Call it last."""
        if len(self.instances) == 1:
            for column in columns:
                register = _expand(self.instances[0], column, None)
                first, *others = register.versions
                if register.total is None and not (others or first.rule):
                    self.instances[0].columns[column] = first.stamp

    def _registers(self, column: str) -> list[Register]:
        return [_expand(each, column, self.values[column]) for each in self.instances]

    def _elements(self, column: str) -> set[str]:
        versions = (each for register in self._registers(column) for each in register.versions)
        return {element for version in versions for element in version.elements}


def _expand(instance: Instance, column: str, value: Cell) -> Register:
    """Return a column's register, making one from a bare stamp and the table's `value`."""
    register = instance.columns.get(column, instance.inserted)
    if isinstance(register, int):
        register = instance.columns[column] = Register([Version(register, value)])
    return register
