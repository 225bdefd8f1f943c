"""An optional part of the engine interface, for servers whose protection can be switched off."""

from typing import Protocol, runtime_checkable


@runtime_checkable
class ReadsSafeguards(Protocol):
    """An engine on which one statement of an administrator can leave commits unprotected."""

    async def safeguards(self) -> object:
        """Return a value that changes when a setting that protects commits changes.

        It costs much less than `observe`, which an idle agent calls at once after such a change.
        Raises `PrimacyError` if the server does not answer promptly.
        """
        ...
