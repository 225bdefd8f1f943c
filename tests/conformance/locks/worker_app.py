"""A WSGI application and a Celery task that count under a lock, for `test_workers`."""

import asyncio
import os
import time
from pathlib import Path

import primacy

URL, FOLDER = os.environ["LOCK_URL"], Path(os.environ["LOCK_FOLDER"])


def count(name):
    """Two holders at once would write the same number."""
    with primacy.lock(URL, f"{FOLDER.name[-8:]}-{name}", 60, 100) as lock:
        path = FOLDER / name
        number = len(path.read_text().split()) if path.exists() else 0
        assert not lock.lost.wait(0.02)
        time.sleep(0.02)
        assert asyncio._get_running_loop() is None  # noqa: SLF001 - Django's ORM checks this.
        with path.open("a") as file:
            file.write(f"{number}\n")


def wsgi(environment, start_response):
    count(environment["PATH_INFO"].strip("/"))
    start_response("200 OK", [])
    return [b"%d" % len(list(Path("/proc/self/fd").iterdir()))]


if broker := os.environ.get("LOCK_BROKER"):
    from celery import Celery

    celery = Celery(broker=broker)
    task = celery.task(count, name="count")
