"""Reports and repairs the differences between the shards' catalogs.

The first shard is the original, and the others are changed to match it. `plan_repair` lists the
statements for the user's approval. `repair_catalogs` plans again under the schema lock, and runs
them only if they are still the same. While a job moves rows, only *rights* can be repaired: roles,
owners and privileges.

A `Dump` is one shard's catalog as a list of *entries*, such as a table, a role or a privilege.
"""

from collections.abc import Callable, Iterator, Mapping

import msgspec

from primacy.errors import Conflict, Rejected
from primacy.sharding.admin.admission import differing_passwords
from primacy.sharding.admin.schema import record_schema
from primacy.sharding.control import Control
from primacy.sharding.dumps import (
    COPY_ROUNDS,
    check_effect,
    described,
    differences,
    dumped,
    needs_administrator,
)
from primacy.sharding.dumps.base import Difference, Dump, in_order
from primacy.sharding.guards import schema_locked
from primacy.sharding.query.drift import find_drift


class Mismatch(msgspec.Struct, frozen=True):
    """A difference that no statement removes safely, with the definitions that exist."""

    difference: str
    definitions: dict[str, str]


class CatalogRepair(msgspec.Struct, frozen=True):
    """The plan of a repair, as it is shown to the user."""

    differences: list[str]
    statements: dict[str, list[str]]
    """By shard."""
    manual: list[Mismatch]
    """The differences that the user has to remove."""
    notes: list[str]

    def lines(self) -> Iterator[str]:
        yield from self.differences
        for shard, statements in self.statements.items():
            yield f"Changes on {shard}:"
            for sql in statements:
                yield from (f"  {line}" for line in f"{sql};".splitlines())

    def advice(self) -> Iterator[str]:
        for each in self.manual:
            yield f"Change this yourself, at the shard's own URL: {each.difference}."
            for shard, text in each.definitions.items():
                yield from (f"  {line}" for line in f"On {shard}: {text}".splitlines())
        yield from (f"Note: {note}." for note in self.notes)


def compare_catalogs(control: Control, names: list[str]) -> tuple[list[str], list[str]]:
    """Return the differences from the first of the shards, and notes on what was not compared.

    If a catalog cannot be dumped, only the definitions that the planner knows are compared.
    """
    if len(names) < 2:
        return [], []
    try:
        with dumped(control.url, map(control.shard, names)) as dumps:
            return described(differences(dumps)), _notes(dumps)
    except Rejected as error:
        note = f"owners, privileges and roles were not compared: {error.what}. {error.hint}"
        return find_drift({name: control.catalog(name) for name in names}), [note]


def plan_repair(control: Control) -> CatalogRepair:
    with dumped(control.url, control.map.shards.values()) as dumps:
        plan = _plan(dumps, differences(dumps))
    if names := ", ".join(differing_passwords(control.url, control.map)):
        plan.notes.append(f"the password on {names} differs too; see `primacy shard status`")
    return plan


def repair_catalogs(
    approved: CatalogRepair, report: Callable[[str], None], control: Control
) -> CatalogRepair:
    """Run the statements of `approved`, one shard after another, and return what is left.

    A shard's approved statements commit together, except on MariaDB and MySQL, where each commits
    by itself. If they cause new differences in rights, `_repair` removes those in further rounds,
    whose statements the user has not seen. An error does not undo what has been committed.
    """
    control.require_no_ddl()
    with schema_locked(control), dumped(control.url, control.map.shards.values()) as dumps:
        differing = differences(dumps)
        if _plan(dumps, differing).statements != approved.statements:
            raise Conflict("a catalog has changed meanwhile", hint="Run the command again.")
        # `is_right` means that the entry is a role, an owner or a privilege.
        if control.map.job and not all(e.entry.is_right for e in differing if e.is_repairable):
            hint = "Wait for the job, or cancel it."
            raise Conflict(f"the schema cannot change while job {control.map.job} runs", hint=hint)
        original = dumps[control.map.first_shard]
        try:
            for shard in approved.statements:
                report(f"Changing {shard}.")
                _repair(original, dumps[shard], [each for each in differing if each.shard == shard])
        finally:
            if not control.map.job:
                record_schema(control)
        return _plan(dumps, differences(dumps))


def _repair(original: Dump, copy: Dump, differing: list[Difference]) -> None:
    """Change the catalog of `copy` to match `original`, until their rights are equal too.

    The first round runs the approved statements, and later ones change only rights. Each round
    commits before the catalog is read again. Raises `Rejected` if a statement is refused, or if
    repairable rights still differ after `COPY_ROUNDS`.
    """
    for _ in range(COPY_ROUNDS):
        if not (steps := in_order(differing)):
            return
        try:
            copy.run(steps)
        except Rejected as error:
            raise needs_administrator(copy, steps, error) from error
        copy.read()
        # A new owner or a new object can change privileges that were equal before.
        differing = [each for each in copy.compare(original) if each.entry.is_right]
    check_effect(copy, differing)


def _plan(dumps: Mapping[str, Dump], differing: list[Difference]) -> CatalogRepair:
    steps = {name: in_order([each for each in differing if each.shard == name]) for name in dumps}
    lines = described(differing)
    return CatalogRepair(
        lines,
        {
            name: [sql for step in own for sql in step.statements]
            for name, own in steps.items()
            if own
        },
        # Like `lines`, this omits what only follows from a missing object, such as its owner.
        [_mismatch(each) for each in differing if not each.is_repairable and str(each) in lines],
        _notes(dumps),
    )


def _mismatch(difference: Difference) -> Mismatch:
    sides = {difference.first: difference.wanted, difference.shard: difference.actual}
    return Mismatch(str(difference), {name: each.text for name, each in sides.items() if each})


def _notes(dumps: Mapping[str, Dump]) -> list[str]:
    """Say what could not be compared, with one line for a note that several shards have."""
    notes = dict.fromkeys(note for each in dumps.values() for note in each.notes)
    shards = (", ".join(name for name in dumps if note in dumps[name].notes) for note in notes)
    return [f"on {names}, {note}" for names, note in zip(shards, notes, strict=True)]
