"""The guarantees that a store declares, and the check that they are enough for a given use."""

from collections.abc import Iterable
from enum import Enum
from typing import Protocol

from primacy.coordination.api import Store
from primacy.errors import Rejected


class Guarantee(Enum):
    LINEARIZABLE_READS = "a read sees every write that finished before it began"
    TRANSACTIONS = "several keys are compared and written at one instant"
    FENCING_TOKENS = "a key's create revision increases with each holder"
    LEASED_KEYS = "the keys of a lease are deleted when it ends, and not before"
    ORDERED_WATCHES = "a watch delivers every change once, in order, or says that it cannot"
    EXACTLY_ONCE_WRITES = "a write that is sent again takes effect once"
    SURVIVES_RESTART = "acknowledged writes survive a restart of all processes"


class DeclaredStore(Store, Protocol):
    """A store that declares its guarantees."""

    @property
    def guarantees(self) -> frozenset[Guarantee]: ...


ALL = frozenset(Guarantee)
IN_MEMORY = ALL - {Guarantee.SURVIVES_RESTART}

EXCLUSION = frozenset(
    {
        Guarantee.LINEARIZABLE_READS,
        Guarantee.TRANSACTIONS,
        Guarantee.FENCING_TOKENS,
        Guarantee.LEASED_KEYS,
        Guarantee.ORDERED_WATCHES,
    }
)
"""The guarantees that locks and elections require."""


def require(store: DeclaredStore, needs: Iterable[Guarantee], *, what: str) -> None:
    """Raise `Rejected` if the store lacks a guarantee that `what` needs."""
    missing = sorted(f"{each.name} ({each.value})" for each in set(needs) - store.guarantees)
    if missing:
        raise Rejected(
            f"{what} needs guarantees that this store lacks: {'; '.join(missing)}",
            hint="Use another store.",
        )
