"""A result that fails midway never looks complete."""

from types import SimpleNamespace

import pytest

from primacy.driver.exceptions import Unavailable
from primacy.sharding.client.connection import ShardedCursor
from primacy.sharding.sessions.results import Result


def cursor_over(rows):
    return ShardedCursor(SimpleNamespace(row_factory=None), Result(rows))


def test_every_fetch_after_an_error_raises():
    def rows():
        yield (1,)
        raise Unavailable("the shard is down", hint="Start it.")

    cursor = cursor_over(rows())
    assert cursor.fetchone() == (1,)
    for fetch in (cursor.fetchall, cursor.fetchall, cursor.fetchone):
        with pytest.raises(Unavailable):
            fetch()


def test_complete_stream_ends_normally():
    cursor = cursor_over((n,) for n in range(2))
    assert cursor.fetchall() == [(0,), (1,)]
    assert cursor.fetchone() is None
