"""Crashes a primary while a commit waits for its acknowledgement."""

import asyncio

from tests.integration.mariadb.comparing import in_one_session

from primacy.engines.mariadb.binlog.transactions import last_logged


async def crash_while_waiting(node, statement, behind=None, *, is_ready=lambda: True):
    """The statement `behind` is logged after the first, and then waits for its turn."""
    running = [asyncio.create_task(in_one_session(node, *statement.split("; ")))]
    await node.until(lambda seen: seen.sending.waiting_commits > 0)
    if behind is not None:
        # An observation reads the position first, so its position can be from before the commit.
        data = node.settings.layout.data
        waiting = last_logged(data).gtid
        running.append(asyncio.create_task(in_one_session(node, *behind.split("; "))))
        while (await asyncio.to_thread(last_logged, data)).gtid == waiting:
            assert not running[-1].done(), running[-1].result()
    while not is_ready():
        assert not any(each.done() for each in running)
        await asyncio.sleep(0.01)
    await node.engine.kill()
    await asyncio.gather(*running, return_exceptions=True)
