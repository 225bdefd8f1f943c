"""What the router knows about the MySQL protocol: how to refuse, and when a login is over.

A refusal replaces the server's greeting, as when a server has too many connections, so every driver
shows its text.
"""

from primacy.routing.pacing import LoginWatcher, is_tls_handshake
from primacy.routing.pipe import ServerSide
from primacy.routing.refusals import Refusal
from primacy.routing.route import Destination
from primacy.routing.session import Session

MESSAGE_BYTES_MAX = 480
"""Servers truncate messages at 512 bytes, and some drivers keep no more than that."""

# How a server's packet in a login can begin. `_FAST_LOGIN` says that a cached password has matched,
# and the OK packet follows without another answer from the client.
_MORE_DATA = b"\x01"
_SWITCH_METHOD = b"\xfe"
_FAST_LOGIN = b"\x01\x03"

_CODES = {
    Refusal.NO_DATABASE: (1053, b"08S01"),  # ER_SERVER_SHUTDOWN. Never sent for a statement.
    Refusal.TOO_MANY: (1040, b"08004"),  # ER_CON_COUNT_ERROR
    Refusal.NOT_ALLOWED: (1130, b""),  # ER_HOST_NOT_PRIVILEGED
}
"""The error code and SQLSTATE. Pools retry connection errors, which have class 08.

The `mysql` and `mariadb` clients print the SQLSTATE of such an early error as a part of its
text. The last entry therefore has none, since it would be only the generic HY000.
"""


def error_packet(refusal: Refusal, message: str) -> bytes:
    code, sql_state = _CODES[refusal]
    text = message.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore").encode()
    # An ERR packet: 0xff, the code, any SQLSTATE after a "#", and the text. Its header has the
    # payload's length and the sequence number 0.
    payload = b"\xff" + code.to_bytes(2, "little") + (sql_state and b"#" + sql_state) + text
    return len(payload).to_bytes(3, "little") + b"\x00" + payload


def continues_login(reply: bytes) -> bool:
    """Whether a reply between the greeting and the end of a login asks the client for more."""
    # Skip the packet's header.
    payload = reply[4:6]
    wants_more = payload.startswith((_MORE_DATA, _SWITCH_METHOD)) and payload != _FAST_LOGIN
    return wants_more or is_tls_handshake(reply)


class MySqlSession(Session):
    """A connection to MySQL or MariaDB that counts as unanswered until its login is over.

    The router allows each server only a few unanswered connections (see `pacing.py`). The greeting
    costs the server little, but a new primary has no passwords cached, and thousands of logins at
    once would run into its `connect_timeout`.
    """

    def _server_side(self, _destination: Destination) -> ServerSide:
        return LoginWatcher(self, continues_login)
