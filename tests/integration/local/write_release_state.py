"""Record the state directories of a crashed cluster, for test_compatibility.py.

Run it with the release's code: PYTHONPATH=RELEASE/src python write_release_state.py OUT.tar.xz
"""

import asyncio
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from primacy.cli.demo_nodes import LocalCluster  # Where 0.1.0 has it.

import primacy
from primacy.clock import SystemClock

SETTINGS = '[cluster]\nname = "released"\nengine = "sqlite"\nlease_ttl_s = 5.0'


def fill(cluster):
    def command(*arguments):
        line = [sys.executable, "-m", "primacy.cli.main", *arguments]
        subprocess.run(line, cwd=cluster.root, check=True)

    def insert(numbers):
        hosts = ",".join(str(node.address("rw_port")) for node in cluster.nodes.values())
        with closing(primacy.connect(f"primacy://{hosts}/db?connect_timeout_s=90")) as db, db:
            db.execute(
                "CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, name, price, raw)"
            )
            rows = [(n, f"café {n}", n / 4, bytes([n])) for n in numbers]
            db.executemany("INSERT INTO items VALUES (?, ?, ?, ?)", rows)

    insert(range(50))
    command("kv", "put", "app/colour", "green")
    command("switchover")
    insert(range(50, 100))
    for node in cluster.nodes:
        cluster.signal_parts(cluster.pids(node), signal.SIGSTOP)


def durable_only(entry):
    is_transient = {"run", "guard"} & set(Path(entry.name).parts)
    return None if is_transient or entry.name.endswith(("agent.log", ".out")) else entry


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as root:
        nodes = LocalCluster(Path(root), clock=SystemClock(), names="abc", settings=SETTINGS)
        Path(root, "primacy.secret").write_text("0123456789abcdef" * 4)
        try:
            nodes.start_all()
            fill(nodes)
        finally:
            asyncio.run(nodes.stop_all())
        with tarfile.open(sys.argv[1], "w:xz") as archive:
            for name in (*nodes.nodes, "primacy.secret"):
                archive.add(Path(root, name), name, filter=durable_only)
