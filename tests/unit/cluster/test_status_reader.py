"""Polling tells members that answer from those that are silent or untrusted."""

import asyncio
from unittest.mock import AsyncMock

from tests.unit.web.given import member

from primacy.cluster.control.status_reader import poll_members
from primacy.errors import Unavailable, Untrusted


def test_an_untrusted_member_is_not_counted_as_silent():
    outcomes = {
        "a": member("a"),
        "b": Unavailable("connection refused", hint="Start it."),
        "c": Untrusted("expired", hint="Renew it."),
    }
    singles = {n: AsyncMock(status=AsyncMock(side_effect=[o])) for n, o in outcomes.items()}
    assert asyncio.run(poll_members(singles)) == ({"a": member("a")}, {"c": "expired. Renew it"})
