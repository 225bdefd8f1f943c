"""What a client of the store may do, decided from its certificate.

Nodes and administrators may do everything. A user may use only the key prefixes granted under
`GRANTS_PREFIX`, and can never write cluster state. Session and lease ids are log indexes and easy
to guess, so a user must show the ticket that came with an id: otherwise it could end the primary's
lease, or read the answers cached for another session.

A *ticket* is a signature of the id and the user's name, made with a secret of the members.
"""

from collections.abc import Callable, Iterator

import msgspec

from primacy.coordination.api import Delete, Put, Range, RangeResult
from primacy.coordination.embedded.commands import (
    Commit,
    Failure,
    Grant,
    Granted,
    OpenSession,
    Refusal,
    Revoke,
    SessionOpened,
    Write,
    rejected,
)
from primacy.coordination.embedded.protocol import CancelWatch, Negotiate, Request, WatchKeys
from primacy.coordination.embedded.requests import Read, ReadStatus, RenewLease
from primacy.net.proofs import is_proof, proof_of

CLUSTER_PREFIX = "cluster/"
GRANTS_PREFIX = "cluster/grants/"
LEVEL_KEY = "cluster/features/level"
"""Repeats the key in `runtime/features.py`, which cannot be imported once Python is exiting."""
SHARDING_PREFIX = "sharding/"
"""The shard map decides where clients log in, so writing here needs a grant that names it."""

NO_CERTIFICATE = rejected(
    "the store requires a client certificate", "Issue one with `primacy certs issue --user NAME`."
)


class Grants(msgspec.Struct, frozen=True):
    """The key prefixes of one user. The right to write includes the right to read."""

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()

    def permits(self, key: str, *, is_prefix: bool, is_write: bool) -> bool:
        """Whether the user may read or write `key`, or with `is_prefix` all keys under it."""
        if not is_write:
            # A client needs the feature level to decide which formats it may write.
            return key.startswith(self.read + self.write) or (key == LEVEL_KEY and not is_prefix)
        if key.startswith(CLUSTER_PREFIX) or (is_prefix and CLUSTER_PREFIX.startswith(key)):
            return False
        if key.startswith(SHARDING_PREFIX) or (is_prefix and SHARDING_PREFIX.startswith(key)):
            sharding_grants = tuple(each for each in self.write if each.startswith(SHARDING_PREFIX))
            return key.startswith(sharding_grants)
        return key.startswith(self.write)


class UserAccess:
    """Checks the requests of one user against the grants that this member has applied."""

    def __init__(self, user: str, secret: bytes, read: Callable[[Range], RangeResult]) -> None:
        self._user = user
        self._secret = secret
        self._read = read

    def refusal(self, request: Request) -> Failure | None:
        """Return why the request is not allowed, or None if it is."""
        grants = self._grants()
        if grants == Grants():
            return self._denied("use the store")
        match request.body:
            case Read() | WatchKeys() | CancelWatch() | OpenSession() | RenewLease():
                pass
            case ReadStatus() | Negotiate() | Write(body=Commit() | Revoke()):
                pass
            case Write(body=Grant()) if grants.write:
                pass
            case _:
                return self._denied("send this request")
        for key, is_prefix, is_write in _keys_used(request.body):
            if not grants.permits(key, is_prefix=is_prefix, is_write=is_write):
                return self._denied(f"{'write' if is_write else 'read'} {key[:200]!r}")
        for number in ids_used(request.body):
            if not is_proof(request.tickets.get(number, ""), self._ticket(number)):
                hint = "A user can use only the sessions and leases of its own client."
                return Failure(Refusal.REJECTED, f"permission denied for id {number}", hint)
        return None

    def tickets_for(self, answer: object) -> dict[int, str]:
        """The ticket for a session or lease that this answer gives to the user."""
        match answer:
            case SessionOpened(session):
                return {session: self._ticket(session)}
            case Granted(lease):
                return {lease.lease: self._ticket(lease.lease)}
            case _:
                return {}

    def _ticket(self, number: int) -> str:
        return proof_of(self._secret, "store-ticket", f"{number}:{self._user}".encode())

    def _grants(self) -> Grants:
        items = self._read(Range(GRANTS_PREFIX + self._user)).items
        try:
            return msgspec.json.decode(items[0].value, type=Grants) if items else Grants()
        except msgspec.DecodeError:
            return Grants()

    def _denied(self, action: str) -> Failure:
        return rejected(
            f"permission denied: user {self._user!r} may not {action}",
            "An administrator can grant a key prefix with `primacy user grant`.",
        )


def ids_used(body: object) -> Iterator[int]:
    """The sessions and leases that a request acts on."""
    match body:
        case Write():
            yield body.session
            yield from ids_used(body.body)
        case RenewLease(lease) | Revoke(lease):
            yield lease
        case Commit(txn):
            ops = (*txn.then, *txn.otherwise)
            yield from {op.lease for op in ops if isinstance(op, Put) and op.lease}
        case _:
            pass


def _keys_used(body: object) -> Iterator[tuple[str, bool, bool]]:
    """Each key of a request, whether it is a prefix, and whether it is written."""
    match body:
        case Read(Range(key, is_prefix)) | WatchKeys(key, is_prefix):
            yield key, is_prefix, False
        case Write(body=Commit(txn)):
            for compare in txn.compares:
                yield compare.key, False, False
            for op in (*txn.then, *txn.otherwise):
                if isinstance(op, Delete) and op.end:
                    yield "", True, True  # It can reach beyond any prefix.
                yield op.key, not isinstance(op, Put) and op.is_prefix, not isinstance(op, Range)
        case _:
            pass
