"""The errors of the etcd API. Clients match their texts literally."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

from grpclib import GRPCError, Status

from primacy.coordination.embedded.quota import NO_SPACE
from primacy.errors import LeaseLost, OutcomeUnknown, Rejected, Unavailable


class Failure(Enum):
    NO_KEY = Status.INVALID_ARGUMENT, "key is not provided"
    KEY_NOT_FOUND = Status.INVALID_ARGUMENT, "key not found"
    VALUE_PROVIDED = Status.INVALID_ARGUMENT, "value is provided"
    LEASE_PROVIDED = Status.INVALID_ARGUMENT, "lease is provided"
    TOO_MANY_OPS = Status.INVALID_ARGUMENT, "too many operations in txn request"
    DUPLICATE_KEY = Status.INVALID_ARGUMENT, "duplicate key given in txn request"
    TOO_LARGE = Status.INVALID_ARGUMENT, "request is too large"
    NO_USER = Status.UNAUTHENTICATED, "a client certificate is required"
    COMPACTED = Status.OUT_OF_RANGE, "mvcc: required revision has been compacted"
    FUTURE = Status.OUT_OF_RANGE, "mvcc: required revision is a future revision"
    FULL = Status.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"
    BUSY = Status.RESOURCE_EXHAUSTED, "too many requests"
    RESPONSE_TOO_LARGE = Status.RESOURCE_EXHAUSTED, "response is too large, set a limit"
    NO_LEASE = Status.NOT_FOUND, "requested lease not found"
    LEASE_EXISTS = Status.FAILED_PRECONDITION, "lease already exists"
    TTL_TOO_LARGE = Status.OUT_OF_RANGE, "too large lease TTL"
    NO_PASSWORDS = Status.FAILED_PRECONDITION, "authentication is not enabled"
    DENIED = Status.PERMISSION_DENIED, "permission denied"
    NO_LEADER = Status.UNAVAILABLE, "no leader"
    TIMED_OUT = Status.UNAVAILABLE, "request timed out"

    def error(self) -> GRPCError:
        status, text = self.value
        return GRPCError(status, f"etcdserver: {text}")


def unsupported(what: str) -> GRPCError:
    return GRPCError(Status.UNIMPLEMENTED, f"primacy: {what} is not supported")


def no_such_call(path: str) -> GRPCError:
    if not path.lower().endswith("maintenance/snapshot"):
        return unsupported(path[:200])
    return GRPCError(
        Status.UNIMPLEMENTED,
        "primacy: etcd snapshots are not supported. primacy's own backups include these keys:"
        " see `primacy backup --help` and `primacy restore --help`",
    )


def invalid(what: str) -> GRPCError:
    return GRPCError(Status.INVALID_ARGUMENT, f"primacy: {what}")


@contextmanager
def translated() -> Iterator[None]:
    """Turn the store's errors into etcd's."""
    try:
        yield
    except LeaseLost as error:
        raise Failure.NO_LEASE.error() from error
    except Unavailable as error:
        raise Failure.NO_LEADER.error() from error
    except (OutcomeUnknown, TimeoutError) as error:
        raise Failure.TIMED_OUT.error() from error
    except Rejected as error:
        is_full = error.what == NO_SPACE.what
        raise (Failure.FULL.error() if is_full else invalid(str(error))) from error
