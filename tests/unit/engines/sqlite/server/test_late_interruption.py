"""An interruption that arrives just as a page of a result is complete."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from primacy.engines.sqlite.server.readers import Page, Readers
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.errors import Unavailable


async def interrupted_page(path, *, is_last):
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA journal_mode = WAL")
    loop, interrupted = asyncio.get_running_loop(), threading.Event()

    def interrupt():
        reader.interrupt(Unavailable("the request was cancelled", hint="Send it again."))
        interrupted.set()

    def work():
        loop.call_soon_threadsafe(interrupt)
        interrupted.wait()
        return Page([(1,)], is_last=is_last)

    with closing(Readers(path, StorageSettings(), count=1)) as readers:
        reader = readers.take()
        return await readers.call(reader, work, within_s=60)


async def test_it_ends_an_unfinished_query_with_its_own_reason(tmp_path):
    """SQLite would otherwise interrupt the next page, when the reason has been forgotten."""
    with pytest.raises(Unavailable, match="the request was cancelled"):
        await interrupted_page(tmp_path / "app.db", is_last=False)


async def test_it_leaves_a_finished_query_alone(tmp_path):
    assert (await interrupted_page(tmp_path / "app.db", is_last=True)).rows == [(1,)]


async def test_client_may_leave_after_a_stopping_server_has_closed_its_reader(tmp_path):
    path = tmp_path / "app.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA journal_mode = WAL")
    with closing(Readers(path, StorageSettings(), count=1)) as readers:
        reader = readers.take()
        query = asyncio.create_task(readers.call(reader, lambda: Page([(1,)]), within_s=60))
        await asyncio.sleep(0)
        reader.work.result()
    reader.interrupt(Unavailable("the request was cancelled", hint="Send it again."))
    assert (await query).rows == [(1,)]
