"""Counts the requests and bytes that a cluster of three exchanges with its bucket.

The nodes' real backup duties run under virtual time, against a model of the database and of the
bucket. The period has one base backup, which lets the previous one expire.
Proofs are left out.
"""

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))
from tests.unit.backup.counted_cluster import CountedCluster

MONTH_S, SETTLED_S = 31 * 86_400, 1900


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size-mb", type=int, default=256)
    parser.add_argument("--hours", type=float, default=24)
    parser.add_argument("--write-every-s", type=float, help="By default, the cluster is idle.")
    options = parser.parse_args()
    period_s = options.hours * 3600
    with tempfile.TemporaryDirectory() as name:
        size_bytes = options.size_mb * 1_000_000
        cluster = CountedCluster(Path(name), size_bytes, retention_days=0, every_s=period_s)

        async def scenario():
            await asyncio.sleep(SETTLED_S)
            return await cluster.count(period_s, options.write_every_s)

        requests, sizes = cluster.run(scenario)
    scale = MONTH_S / period_s
    kinds = ", ".join(f"{verb} {count * scale:,.0f}" for verb, count in requests.most_common())
    print(f"requests a month: {requests.total() * scale:,.0f} ({kinds})")
    up_mb, down_mb = (sizes[way] * scale / 1e6 for way in ("up", "down"))
    print(f"MB a month: {up_mb:,.0f} up, {down_mb:,.0f} down; ratio {down_mb / up_mb:.2f}")


if __name__ == "__main__":
    main()
