"""How an engine reports and changes the settings that its server does not run with."""

from typing import Protocol, runtime_checkable

from primacy.codes import FindingCode
from primacy.model import Epoch, Finding, NodeId


def pending_setting(message: str) -> Finding:
    """Return the finding for which `config apply` and `deploy` restart a server."""
    remedy = "Run `primacy deploy`, or give the same file to `primacy config apply` again."
    return Finding("database", "warning", message, remedy, code=FindingCode.SETTING_PENDING)


@runtime_checkable
class LowersLimits(Protocol):
    """An engine with limits that only a primary can lower, and only when it starts."""

    async def lower_limits(self, epoch: Epoch, primary: NodeId) -> None:
        """If the configuration has lower limits, promote the server and restart it with them.

        Call this once the epoch is claimed and before the guard is armed, because the end of an
        armed server ends its epoch. Writes stay disabled, and `begin_epoch` must follow as usual.
        """
        ...
