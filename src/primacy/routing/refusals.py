"""The reasons for which a router refuses a client.

Each database protocol has a module that encodes them. Nothing has reached a database at that point,
so the client can safely reconnect.
"""

from collections.abc import Callable
from enum import Enum


class Refusal(Enum):
    NO_DATABASE = "there is none to connect to now"
    TOO_MANY = "the router's own limit is reached"
    NOT_ALLOWED = "the client's address is not in router.allow"
    UNIX_USER = "the client's Unix user is not in cluster.unix_users, and SQLite needs no password"


RefusalEncoder = Callable[[Refusal, str], bytes]
"""Encodes a refusal and its message, to be sent before the connection is closed."""
