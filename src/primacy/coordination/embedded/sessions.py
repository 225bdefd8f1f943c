"""Client sessions, which make a resent write take effect once (Ongaro's thesis, section 6.3).

A repeated write gets its stored reply. If the session or the reply is gone, the write is refused.
The session that has been idle for the most log entries is evicted first.
"""

from collections.abc import Iterator

import msgspec

from primacy.coordination.api import RangeResult
from primacy.coordination.embedded.commands import (
    Committed,
    Failure,
    Outcome,
    Refusal,
    SessionId,
    Write,
)

SESSIONS_MAX = 4096
ANSWERS_MAX = 64
"""The replies retained per session: twice a client's limit on concurrent writes."""

ANSWER_BYTES_MAX = 32 << 20
"""The limit on the retained replies of all sessions together."""

ANSWER_OVERHEAD_BYTES = 100


RECORD_BYTES_MAX = 256 << 10
"""The size at which a session's replies are split across several snapshot records."""


class SessionRecord(msgspec.Struct, frozen=True):
    """A session, or one part of it, in a snapshot."""

    session: SessionId
    floor: int
    """The client has finished all writes with a lower sequence number."""
    answers: tuple[tuple[int, Outcome], ...]
    is_first: bool


class _Session:
    """One client's answers by sequence number. It has finished all writes below `floor`."""

    __slots__ = ("answers", "floor")

    def __init__(self, floor: int, answers: dict[int, Outcome]) -> None:
        self.floor = floor
        self.answers = answers


class Sessions:
    """All sessions, with least-recently-used eviction."""

    def __init__(self) -> None:
        self._sessions: dict[SessionId, _Session] = {}
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, session: SessionId) -> None:
        self._sessions[session] = _Session(0, {})
        self._evict()

    def has_answer(self, write: Write) -> bool:
        session = self._sessions.get(write.session)
        return session is not None and write.sequence in session.answers

    def answer_to(self, write: Write) -> Outcome | None:
        """Return the stored reply or a refusal. On None, execute the write and call `keep`."""
        session = self._sessions.pop(write.session, None)
        if session is None:
            return Failure(
                Refusal.SESSION_UNKNOWN,
                f"session {write.session} is not known, or was idle too long",
                "Read the keys to see whether the write took effect.",
            )
        self._sessions[write.session] = session  # Mark it as most recently used.
        self._forget_below(session, write.done_below)
        if write.sequence < session.floor:
            return Failure(
                Refusal.ANSWER_GONE,
                f"write {write.sequence} of session {write.session} was abandoned by its client",
                "Read the keys to see whether the write took effect.",
            )
        stored_answer = session.answers.get(write.sequence)
        # Always admit the oldest open write: the retained replies are freed only after it.
        is_full = len(session.answers) >= ANSWERS_MAX and write.sequence > session.floor
        if stored_answer is None and is_full:
            return Failure(
                Refusal.UNAVAILABLE,
                f"session {write.session} already has {ANSWERS_MAX} unconfirmed replies",
                "Wait for earlier writes before sending more.",
            )
        return stored_answer

    def keep(self, write: Write, outcome: Outcome) -> None:
        self._sessions[write.session].answers[write.sequence] = outcome
        self._bytes += _weight(outcome)
        self._evict()

    def frozen(self) -> Iterator[SessionRecord]:
        """Iterate over the current sessions in order of use, unaffected by later entries."""
        copies = [(name, each.floor, each.answers.copy()) for name, each in self._sessions.items()]
        return (
            SessionRecord(name, floor, part, is_first=place == 0)
            for name, floor, answers in copies
            for place, part in enumerate(_parts(answers))
        )

    def restore(self, record: SessionRecord) -> None:
        """Add a record. Records must come in the order in which `frozen` returned them."""
        if record.is_first:
            self._sessions[record.session] = _Session(record.floor, {})
        self._sessions[record.session].answers.update(record.answers)
        self._bytes += sum(_weight(outcome) for _, outcome in record.answers)

    def _forget_below(self, session: _Session, done_below: int) -> None:
        if done_below <= session.floor:
            return
        session.floor = done_below
        for sequence in [each for each in session.answers if each < done_below]:
            self._bytes -= _weight(session.answers.pop(sequence))

    def _evict(self) -> None:
        """Evict sessions until the limits are met, but never the most recently used one."""
        while len(self._sessions) > 1 and (
            len(self._sessions) > SESSIONS_MAX or self._bytes > ANSWER_BYTES_MAX
        ):
            oldest = next(iter(self._sessions))
            evicted = self._sessions.pop(oldest)
            self._bytes -= sum(_weight(outcome) for outcome in evicted.answers.values())


def _weight(outcome: Outcome) -> int:
    weight = ANSWER_OVERHEAD_BYTES
    if isinstance(outcome, Committed):
        for result in outcome.result.results:
            if isinstance(result, RangeResult):
                for item in result.items:
                    weight += ANSWER_OVERHEAD_BYTES + len(item.key) + len(item.value)
    return weight


def _parts(answers: dict[int, Outcome]) -> Iterator[tuple[tuple[int, Outcome], ...]]:
    """Split the replies into one or more parts of up to about `RECORD_BYTES_MAX`."""
    part: list[tuple[int, Outcome]] = []
    part_bytes = 0
    for sequence, outcome in answers.items():
        if part_bytes > RECORD_BYTES_MAX:
            yield tuple(part)
            part = []
            part_bytes = 0
        part.append((sequence, outcome))
        part_bytes += _weight(outcome)
    yield tuple(part)
