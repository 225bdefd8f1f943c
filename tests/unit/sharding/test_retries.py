"""An operation on shards gives up only after a time without progress."""

from types import SimpleNamespace

import pytest

from primacy.errors import Unavailable
from primacy.sharding.control import RETRY_FOR_S, Control


class Shard:
    """Each refusal takes ten seconds."""

    def __init__(self):
        self.time_s = 1.0
        self.control = Control(None, None, None)
        self.control.clock = SimpleNamespace(now_s=lambda: self.time_s)
        self.control.stopped = SimpleNamespace(wait=lambda _: False)

    def refuse(self):
        self.time_s += 10
        assert self.time_s < 10 * RETRY_FOR_S, "it never gives up"
        raise Unavailable("a lock is held", hint="Wait.")

    def run_blocked(self, for_s):
        until_s = self.time_s + for_s
        return self.control.retry(lambda: self.time_s >= until_s or self.refuse())


async def test_each_statement_of_a_step_gets_the_whole_time():
    shard = Shard()
    done = shard.control.retry(lambda: [shard.run_blocked(RETRY_FOR_S - 10) for _ in range(3)])
    assert done == [True] * 3


async def test_a_step_gives_up_although_its_first_statement_succeeds_each_time():
    shard = Shard()
    with pytest.raises(Unavailable):
        shard.control.retry(lambda: shard.run_blocked(10) and shard.refuse())
    assert shard.time_s < 2 * RETRY_FOR_S
