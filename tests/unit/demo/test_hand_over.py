"""What the demo reports when a switchover that it requested brings no new primary."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from primacy.demo.faults.primary import hand_over
from primacy.errors import Unavailable
from primacy.replication.records import RequestOutcome, encoded


@pytest.mark.parametrize(
    ("is_done", "expected"),
    [
        (False, "the switchover to b was refused: b is behind"),
        (True, "timed out"),
        (None, "timed out"),
    ],
)
async def test_only_a_refusal_replaces_the_timeout(is_done, expected):
    outcome = RequestOutcome(request_id="1", is_done=bool(is_done), detail="b is behind")
    items = [] if is_done is None else [SimpleNamespace(value=encoded(outcome), mod=1)]
    context = Mock(replaced=AsyncMock(side_effect=Unavailable("timed out", hint="Wait.")))
    context.clock.wall_s.return_value = 0.0
    context.observer.store = AsyncMock(range=AsyncMock(return_value=SimpleNamespace(items=items)))

    with pytest.raises(Unavailable) as raised:
        await hand_over(context, "a", "b")

    assert raised.value.what == expected
