"""Commit latency and loss of each replication mode, on three SQLite nodes with delayed links.

One client writes to the primary, whose replicas are 20 ms and 60 ms away (round trip). The
primary's site is then cut off while the client keeps writing, and the primary is killed.

    python benchmarks/durability_modes.py
"""

import itertools
import statistics
import sys
import threading
import time
from contextlib import closing, suppress

import primacy
from primacy.errors import PrimacyError
from primacy.local.cluster import Cluster
from primacy.local.relay_network import RelayNetwork

MODES = {
    "asynchronous": {"acks": 0, "wait_s": 0},
    "semi-synchronous": {"acks": 1, "on_timeout": "degrade", "timeout_s": 3},
    "synchronous, quorum": {"acks": "quorum"},
    "synchronous, all": {"acks": "all"},
}
NEAR_S, FAR_S = 0.020, 0.060
WRITING_S, CUT_OFF_S, PAUSE_S = 3.0, 0.5, 0.005


def write(url: str, latencies_s: dict[int, float]) -> None:
    with suppress(PrimacyError), closing(primacy.connect(url, autocommit=True)) as connection:
        for row in itertools.count():
            began_s = time.perf_counter()
            connection.execute("INSERT INTO t VALUES (?)", (row,))
            latencies_s[row] = time.perf_counter() - began_s
            time.sleep(PAUSE_S)


def measure(cluster: Cluster) -> tuple[list[float], int]:
    """Return the latencies of the acknowledged writes, and how many of them were lost."""
    primary, far, network = cluster.primary, cluster.replicas[-1], cluster.processes.network
    assert isinstance(network, RelayNetwork)
    for pair in itertools.permutations(cluster.processes.nodes, 2):
        network.delay(pair[0], pair[1], (FAR_S if far in pair else NEAR_S) / 2)
    direct = f"primacy://{cluster.config.node(primary).database_address}/db?timeout_s=2"
    with closing(primacy.connect(cluster.url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
    latencies_s: dict[int, float] = {}
    writer = threading.Thread(target=write, args=(f"{direct}&connect_timeout_s=1", latencies_s))
    writer.start()
    time.sleep(WRITING_S)
    cluster.partition(primary)
    time.sleep(CUT_OFF_S)
    cluster.kill(primary)
    writer.join()
    present: set[int] = set()
    for name in set(cluster.nodes) - {primary}:  # A failover promotes the most advanced replica.
        url = f"primacy://{cluster.config.node(name).database_address}/db?target=replica"
        with closing(primacy.connect(url)) as connection:
            present.update(row for (row,) in connection.execute("SELECT id FROM t"))
    return list(latencies_s.values()), len(latencies_s.keys() - present)


def main() -> None:
    baseline_s = 0.0
    for mode, durability in MODES.items():
        settings = {"cluster": {"profile": "wan"}, "durability": durability}
        with primacy.local_cluster(settings=settings) as cluster:
            latencies_s, lost = measure(cluster)
        median_s, p95_s = (
            statistics.median(latencies_s),
            statistics.quantiles(latencies_s, n=20)[-1],
        )
        baseline_s = baseline_s or median_s
        sys.stdout.write(
            f"{mode:<20} median {median_s * 1000:5.1f} ms ({median_s / baseline_s:4.1f}x)"
            f"  p95 {p95_s * 1000:5.1f} ms  lost {lost} of {len(latencies_s)}\n"
        )


if __name__ == "__main__":
    main()
