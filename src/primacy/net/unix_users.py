"""Which Unix users may use the ports that demand no credential.

A cluster without TLS listens only on loopback, where every user of the host can connect. Its ports
therefore admit only root, the cluster's owners and the users in `cluster.unix_users`. A client
whose user cannot be found is refused. The servers' own users need no place in the list, because the
ports to which they connect demand a password or the cluster secret.

A process that passes connections on must apply the rule itself, since the next port sees only it.
"""

import asyncio
import errno
import os
from contextlib import suppress
from pathlib import Path
lazy import pwd

import msgspec

from primacy.net.socket_owner import owner_of_peer

UNIX_USERS_FILE = "unix-users.json"
"""The agent's copy of the list, through which a change reaches the processes that outlive it."""
EVERYONE = "*"
UNIX_USERS_HINT = "The cluster's owner can add users to that key, and run `primacy config apply`."
GONE = "the connection has ended"
"""The refusal of a client that has closed its end, as a load balancer's TCP check does, or that
cannot be checked just now. Close the connection without a message, so that a client tries again."""
_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
STATE_KEY = "unix_user_refusal"
"""Where an ASGI scope's `state` has the refusal of its connection."""


class UnixUsers(msgspec.Struct, frozen=True):
    """The rule of one port. The default admits everyone."""

    listed: tuple[str, ...] = (EVERYONE,)
    """User names and IDs."""
    owners: tuple[int, ...] = ()
    path: str = ""
    """A file that replaces `listed` while it can be read."""

    def refusal(self, transport: asyncio.BaseTransport) -> str:
        """Return why a new connection is refused, or an empty string if it is admitted.

        The owners' connections read no file, so that a stalled disk does not delay the nodes.
        """
        if EVERYONE in self.listed and EVERYONE in self._current():
            return ""
        try:
            if transport.is_closing():
                return GONE
            uid = owner_of_peer(transport.get_extra_info("socket"))
        except OSError as error:
            if EVERYONE in self._current():
                return ""
            if isinstance(error, ConnectionError) or error.errno in _SHORTAGES:
                return GONE
            unknown = f"the client's Unix user is unknown ({error})"
            return f'{unknown}, and cluster.unix_users lacks "{EVERYONE}"'
        if uid == 0 or uid in self.owners:
            return ""
        name = _name_of(uid)
        is_listed = not {EVERYONE, name, str(uid)}.isdisjoint(self._current())
        return "" if is_listed else f"the Unix user {name} is not in cluster.unix_users"

    def _current(self) -> tuple[str, ...]:
        if self.path:
            with suppress(OSError, msgspec.DecodeError):
                return msgspec.json.decode(Path(self.path).read_bytes(), type=tuple[str, ...])
        return self.listed


ANYONE = UnixUsers()


def owners_of(directory: Path) -> tuple[int, ...]:
    """This process's user, and the owner of `directory`, who can change the files in it anyway."""
    owners = []
    with suppress(AttributeError, OSError):  # Windows has no user IDs.
        owners.append(os.geteuid())
        owners.append(directory.stat().st_uid)
    return tuple(owners)


def _name_of(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
