"""A Python holder for `test_contention`: `contender.py URL NAME TTL LEDGER STYLE SEED`.

Each line of the ledger is `KIND TOKEN TIME`. A `work` line has a time at which the holder was
still told that it holds the lock. `told` is the time at which its `on_lost` was called.
"""

import asyncio
import os
import random
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

import primacy
from primacy.errors import Conflict, Unavailable

url, name, ttl_s, ledger, style, seed = sys.argv[1:]
rng = random.Random(seed)


def note(kind, token, at_s):
    with Path(ledger).open("a") as file:
        file.write(f"{kind} {token} {at_s}\n")


def step(lock):
    at_s = time.time()
    if not (is_lost := lock.lost.is_set()):
        note("work", lock.token, at_s)
    return not is_lost


def work(lock, for_s):
    until_s = time.monotonic() + for_s
    while time.monotonic() < until_s and step(lock):
        time.sleep(0.02)


def new_lock():
    tokens = []

    def on_lost(reason):
        if "has released it" not in reason:  # A forked child hears of a release only afterwards.
            note("told", tokens[0] if tokens else 0, time.time())

    timeout_s = rng.choice([None, None, rng.uniform(0.01, 2)])
    return primacy.lock(url, name, float(ttl_s), timeout_s, on_lost=on_lost), tokens


def blocking():
    context, tokens = new_lock()
    with context as lock:
        tokens.append(lock.token)
        if rng.random() < 0.5 and os.fork() == 0:
            work(lock, 600)  # The child goes on until it is told.
            os._exit(0)
        work(lock, rng.uniform(0.2, 1.5))


async def asynchronous():
    context, tokens = new_lock()
    async with context as lock:
        tokens.append(lock.token)
        fault = rng.choice(["none", "none", "executor", "cancel all", "block"])
        if fault == "block":
            work(lock, 600)
        if fault == "executor":
            for _ in range(40):
                asyncio.get_running_loop().run_in_executor(None, time.sleep, 0.2)
        if fault == "cancel all":
            for task in asyncio.all_tasks():
                if task.get_name() not in ("main", "holder"):
                    task.cancel()
        for _ in range(30_000 if fault == "cancel all" else rng.randint(10, 70)):
            if not step(lock):
                break
            await asyncio.sleep(0.02)


async def cancelled_at_random():
    asyncio.current_task().set_name("main")
    task = asyncio.create_task(asynchronous(), name="holder")
    await asyncio.wait([task], timeout=rng.choice([None, rng.uniform(0, 3)]))
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


def contend():
    while True:
        with suppress(Conflict, Unavailable):
            asyncio.run(cancelled_at_random()) if style == "asyncio" else blocking()
        time.sleep(rng.uniform(0.3, 1))


if style == "thread":
    threading.Thread(target=contend).start()  # The main thread returns.
else:
    contend()
