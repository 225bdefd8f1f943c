"""Counts the verdicts on an application's statements, by the statements' shapes. No I/O.

A *shape* is a statement with `?` in place of each value, and a *verdict* says whether it would be
refused or how many shards it would need. A log repeats few shapes many times, so verdicts are
cached. The report lists each troublesome shape once, with its count. Refusals matter most, so they
are still added when the list is full, up to twice `FINDINGS_MAX`.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable

import msgspec

from primacy.sharding.check.judge import Judge, Outcome, Verdict
from primacy.sharding.check.shapes import shape_of, shortened, without_values
from primacy.sharding.check.sources import Sent

FINDINGS_MAX = 10_000
SHAPE_CHARS_MAX = 10_000
VERDICTS_KEPT = 200_000
_LISTED: tuple[Outcome, ...] = ("refused", "unchecked", "every shard")
_DEPENDS_ON_VALUES = re.compile(r"(?i)^(SET|DO|CREATE|ALTER|PRAGMA|COPY)\b|set_config")
"""Statements whose verdict can depend on their values, and is cached by their full text."""


class Finding(msgspec.Struct):
    outcome: Outcome
    count: int
    first_line: int
    statement: str
    """With `?` in place of each value."""
    reason: str
    hint: str


class CheckReport(msgspec.Struct):
    statements: int
    counts: dict[Outcome, int]
    findings: list[Finding]
    """The refusals come first, and the most frequent within each outcome."""
    unlisted: int
    """The statements of findings for which there was no room."""


def check_statements(
    statements: Iterable[Sent], judge: Judge, progress: Callable[[int], None]
) -> CheckReport:
    """Judge each statement, and call `progress` with the number that have been judged so far."""
    counts = Counter[Outcome](dict.fromkeys((*_LISTED, "some shards", "one shard"), 0))
    findings: dict[tuple[str, Verdict], Finding] = {}
    verdicts: dict[int, Verdict] = {}
    unlisted = 0
    for number, (line, sql, session) in enumerate(statements, 1):
        shape, values = shape_of(sql, judge.engine)
        key = hash(sql if _DEPENDS_ON_VALUES.search(shape) else (shape, _pattern(values)))
        if (verdict := verdicts.get(key)) is None:
            outcome, reason, hint = judge.verdict(sql)
            if len(verdicts) == VERDICTS_KEPT:
                verdicts.clear()
            verdict = verdicts[key] = Verdict(outcome, without_values(reason, shape), hint)
        verdict = judge.in_session(session, sql, verdict)
        counts[verdict.outcome] += 1
        if verdict.outcome in _LISTED:
            text = shortened(shape[:SHAPE_CHARS_MAX])
            if (text, verdict) in findings:
                findings[text, verdict].count += 1
            elif len(findings) < FINDINGS_MAX * (1 + (verdict.outcome == "refused")):
                findings[text, verdict] = Finding(verdict.outcome, 1, line, text, *verdict[1:])
            else:
                unlisted += 1
        progress(number)
    ordered = sorted(findings.values(), key=lambda each: (_LISTED.index(each.outcome), -each.count))
    return CheckReport(counts.total(), dict(counts), ordered, unlisted)


def _pattern(values: list[str]) -> tuple[int, ...]:
    """Number the values so that equal ones get the same number: 7, 9, 7 gives (0, 1, 0).

    Most verdicts depend on the values only through which of them are equal.
    """
    numbers: dict[str, int] = {}
    return tuple(numbers.setdefault(each, len(numbers)) for each in values)
