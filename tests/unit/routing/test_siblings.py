"""What decides the number of a router's processes, and what they share."""

import os
import subprocess
import sys

import pytest

from primacy.cli.init_file import InitOptions, checked, rendered
from primacy.daemon import router
from primacy.routing.load import REMEMBERED_S, Load
from primacy.runtime.cgroups import usable_cores

TAKE_TURNS = """
import asyncio, os
from primacy.routing.siblings import SharedSemaphore, Siblings
siblings, turns = Siblings(3), SharedSemaphore(2)
siblings.fork()
async def work():
    async with turns:
        os.write(1, b"+")
        await asyncio.sleep(0.02)
        os.write(1, b"-")
async def main():
    await asyncio.gather(*(work() for _ in range(5)))
asyncio.run(main())
for pid in siblings.children.values():
    os.waitpid(pid, 0)
"""


@pytest.mark.parametrize(
    ("group", "files", "expected"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, 16),
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "250000 100000"}, 3),
        ("0::/hidden", {"cpu.max": "10000 100000"}, 1),
        (
            "3:cpu,cpuacct:/a",
            {"cpu/a/cpu.cfs_quota_us": "400", "cpu/a/cpu.cfs_period_us": "100"},
            4,
        ),
        (
            "3:cpu,cpuacct:/a",
            {"cpu/a/cpu.cfs_quota_us": "-1", "cpu/a/cpu.cfs_period_us": "100"},
            16,
        ),
    ],
)
def test_the_lowest_quota_limits_the_cores(tmp_path, monkeypatch, group, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16))
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": group, **texts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cores(tmp_path) == expected


@pytest.mark.parametrize(("cores", "expected"), [(1, 1), (3, 1), (8, 4), (64, 8)])
def test_the_default_is_half_the_cores(tmp_path, monkeypatch, cores, expected):
    monkeypatch.setattr(router, "usable_cores", lambda: cores)
    nodes = tuple((name, "127.0.0.1") for name in "abc")
    text = rendered(InitOptions(name="shop", engine="sqlite", nodes=nodes, state_dir="state"))
    config = checked(text, tmp_path)
    assert router.process_count(config) == expected


def test_all_processes_together_hold_no_more_turns_than_there_are():
    marks = subprocess.check_output([sys.executable, "-c", TAKE_TURNS], text=True, timeout=60)
    held = [marks[:end].count("+") - marks[:end].count("-") for end in range(len(marks))]
    assert (marks.count("+"), max(held)) == (15, 2)


@pytest.mark.parametrize(
    ("shares", "connections", "is_saturated"),
    [([1, 1, 1, 0.2], 2, True), ([1, 1, 0.8, 1, 0.2], 2, False), ([1, 1, 1, 0.2], 1, False)],
)
def test_only_a_lasting_load_of_several_clients_saturates(shares, connections, is_saturated):
    load = Load()
    for now_s in range(len(shares) + 1):
        load.sample(now_s, sum(shares[:now_s]), connections)
    assert load.busy == pytest.approx(0.2)
    assert (load.saturated_until_s == 3 + REMEMBERED_S) == is_saturated
