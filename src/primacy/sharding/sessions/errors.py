"""The errors of a shard session. All engines raise the classes of `primacy.driver.exceptions`."""

from primacy.driver import exceptions
from primacy.driver.core import FROM_THE_BEGINNING
from primacy.errors import MAY_STILL_APPLY, PrimacyError, Rejected


class TransactionConflict(exceptions.Conflict, exceptions.Unavailable):
    """Concurrent work made the transaction roll back. Running it again is safe."""

    def __init__(self, what: str) -> None:
        super().__init__(what, hint=FROM_THE_BEGINNING)


class StaleMap(TransactionConflict):
    """The shard refused a statement that was routed with an outdated map. Nothing was applied."""

    shard = ""
    """The shard that refused. The caller of the session fills it in."""

    def __init__(self) -> None:
        super().__init__("the shard map has changed")


class LockTimeout(TransactionConflict):
    """A lock was not granted in time, or a deadlock was broken."""


class LockRefused(LockTimeout):
    """The application's own NOWAIT or `lock_timeout` has ended a wait."""


class NotSchemaOwner(exceptions.StatementRefused):
    def __init__(self, user: str) -> None:
        super().__init__(
            f"{user} may not change the schema of a sharded database",
            hint="Connect as the user that `primacy shard add` was given.",
        )


class Deadlock(LockTimeout):
    """A transaction gave up a wait that could be part of a deadlock across shards."""


class LocksLost(exceptions.Unavailable):
    def __init__(self) -> None:
        super().__init__(
            "the connection to the first shard was lost, and with it any advisory locks",
            hint="The statement was not applied. Take the locks again.",
        )


class PartlyApplied(exceptions.IntegrityError):
    """A row of SQLite's INSERT OR FAIL has failed. The rows before it stay in the transaction."""

    def __init__(self, cause: exceptions.IntegrityError) -> None:
        super().__init__(cause.what, hint="The rows before this one were inserted.")
        self.cause = cause
        vars(self).update({k: v for k, v in vars(cause).items() if k.startswith("sqlite_")})


class Disconnected(exceptions.Unavailable):
    """The server is unreachable or no longer the primary."""

    def __init__(self, what: str, *, may_have_run: bool) -> None:
        super().__init__(what, hint="Try again, and check the shard with `primacy status`.")
        self.may_have_run = may_have_run


_CLASSES: dict[str, type[exceptions.Error]] = {
    "DataError": exceptions.DataError,
    "IntegrityError": exceptions.IntegrityError,
    "InternalError": exceptions.InternalError,
    "NotSupportedError": exceptions.NotSupportedError,
    "ProgrammingError": exceptions.ProgrammingError,
}


def rejection(error: Exception, message: str) -> exceptions.Error:
    """Convert another driver's error to the class that has the same name in PEP 249."""
    matches = (_CLASSES[each.__name__] for each in type(error).mro() if each.__name__ in _CLASSES)
    kind = next(matches, exceptions.StatementRefused)
    return kind(message.rstrip("."), hint="The statement was not applied.")


def fails_transaction(error: BaseException) -> bool:
    """Whether one PostgreSQL server would have raised the error too, unlike a refusal of ours."""
    is_from_server = isinstance(error, Rejected) and getattr(error.__cause__, "sqlstate", None)
    return bool(is_from_server) or isinstance(error, exceptions.IntegrityError)


def is_denied(error: PrimacyError) -> bool:
    """Whether a server has refused a statement for lack of a privilege."""
    return getattr(error.__cause__, "sqlstate", "") == "42501" or "denied" in error.what


def needs_decisions(table: str) -> str:
    """The hint for a user who may not write to the table of decisions."""
    return (
        f"The user needs SELECT, INSERT and UPDATE on {table} on every shard, and so does a role"
        " that it has chosen with SET ROLE."
    )


def explain(error: PrimacyError, hint: str) -> None:
    """Replace an error's hint, also in the fields that the gateway passes on."""
    error.hint = hint
    error.args = (f"{error.what}. {hint}",)
    if fields := getattr(error, "fields", None):
        # H is the hint in PostgreSQL's ErrorResponse.
        fields[b"H"] = hint.encode()


def consequence(error: BaseException, *, had_begun: bool, commits: bool) -> BaseException:
    """Return the error that a caller gets for a lost connection. Other errors are unchanged.

    `commits` says that the request may have committed, and `had_begun` that a transaction was open.
    The error stays `Disconnected` only if repeating the request is safe.
    """
    if not isinstance(error, Disconnected):
        return error
    if commits and error.may_have_run:
        return exceptions.OutcomeUnknown(f"the answer was lost: {error.what}", hint=MAY_STILL_APPLY)
    return transaction_lost(error.what) if had_begun else error


def different_time_zones(hint: str) -> exceptions.NotSupportedError:
    return exceptions.NotSupportedError(
        "the shards' hosts are in different time zones, so their local times would differ",
        hint=f"Give all hosts one time zone, or {hint}.",
    )


def resolver_came_first() -> TransactionConflict:
    return TransactionConflict(
        "the resolver rolled the transaction back, because its commit took too long"
    )


def transaction_lost(why: str) -> exceptions.Unavailable:
    return exceptions.Unavailable(
        f"the transaction was rolled back: {why}", hint=FROM_THE_BEGINNING
    )
