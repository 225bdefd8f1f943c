"""The exceptions that primacy raises. The class tells the caller whether a retry is safe.

    Unavailable      Nothing was applied. The request can be retried.
    OutcomeUnknown   The request may have been applied, or may still be. Retry only if that is safe.
    Conflict         The state changed. Read it again before deciding what to do.
    Rejected         The input is wrong. Retrying cannot help.

`InvariantBroken` is outside this hierarchy: it signals a bug in primacy and stops the process.
"""

MAY_STILL_APPLY = (
    "It may still take effect, so a read that does not find it proves nothing."
    " Repeat it only in a way that cannot apply it twice."
)
"""The hint of an `OutcomeUnknown` whose request may still be on its way."""


def _reduce_without_init(error: Exception) -> tuple[object, ...]:
    """Implement `__reduce__` without calling `__init__`.

    By default, `pickle` and `copy` rebuild an exception from its message alone. That fails for
    these classes, and makes a `multiprocessing.Pool` hang.
    """
    return _without_init, (type(error), *error.args), error.__dict__


def _without_init(kind: type[Exception], *args: object) -> Exception:
    return kind.__new__(kind, *args)


class PrimacyError(Exception):
    """The base class. Every error says what happened and what to do about it."""

    __reduce__ = _reduce_without_init

    def __init__(self, what: str, *, hint: str) -> None:
        super().__init__(f"{what.removesuffix('.')}. {hint}")
        self.what = what
        self.hint = hint


class Unavailable(PrimacyError):
    """A temporary failure. Nothing was applied, so the call can be retried."""


class Withdrawn(Unavailable):
    """No node took up the request in time. It was withdrawn and cannot take effect later."""


NOT_TRUSTED = "is not trusted"
"""In an `Untrusted`, this says that the caller is the end that refused a certificate."""


class Untrusted(Unavailable):
    """The server is running, but one end does not accept the other's TLS credentials."""


class OutcomeUnknown(PrimacyError):
    """The answer was lost. The call may or may not have been applied."""


class Conflict(PrimacyError):
    """The state changed, or another client holds what this call needed."""


class Rejected(PrimacyError):
    """The request can never succeed as written."""


class NotFound(Rejected):
    """The request names something that does not exist."""


class AlreadyDone(Rejected):
    """The request has had its effect already. A command reports that, and succeeds."""

    def __init__(self, what: str) -> None:
        super().__init__(what, hint="Nothing has changed.")


class NotLeader(Unavailable):
    """This member is not the store's leader. `leader` names the leader, if it is known."""

    def __init__(self, leader: str | None) -> None:
        where = "no leader is known yet" if leader is None else f"{leader} leads"
        hint = "Retry shortly." if leader is None else f"Send the request to {leader}."
        super().__init__(f"this member does not lead the store: {where}", hint=hint)
        self.leader = leader


class Compacted(Conflict):
    """The requested history is no longer available. Read the keys again and watch from there."""

    def __init__(self, *, asked: int, oldest: int) -> None:
        super().__init__(
            f"revision {asked} was compacted: the oldest kept is {oldest}",
            hint="Read the keys again and watch from the revision of that read.",
        )
        self.asked = asked
        self.oldest = oldest


class LeaseLost(Conflict):
    """The lease has ended or may have ended. Stop using anything that it protected."""


class Corrupt(Rejected):
    """Stored or received data is damaged. For a file, the message gives its name and the offset."""


class InvariantBroken(Exception):
    """An internal invariant was violated. This is a bug in primacy, not a network or disk fault."""

    __reduce__ = _reduce_without_init

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name}: {detail}")
        self.name = name
