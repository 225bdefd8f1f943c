"""The findings about a server's connections."""

import pytest

from primacy.engines.occupancy import Occupancy


@pytest.mark.parametrize(
    ("used", "busy", "is_blocked", "expected"),
    [
        (79, 79, False, {}),
        (80, 0, False, {"connections-low": False}),
        (100, 0, False, {"connections-exhausted": True}),
        (103, 0, True, {"connections-exhausted": True}),  # Superusers may use the reserve.
        (70, 29, True, {}),
        (70, 30, True, {"writers-held": True}),
    ],
)
def test_findings_and_whether_they_are_problems(used, busy, is_blocked, expected):
    findings = Occupancy(used=used, limit=100, busy=busy).findings(is_blocked=is_blocked)
    assert {each.code: each.is_problem for each in findings} == expected
