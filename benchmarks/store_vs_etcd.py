"""Durable puts on the embedded store and on etcd: three members, 1 KiB values, 256 clients.

    python benchmarks/store_vs_etcd.py [SECONDS_PER_ROUND]

Needs `etcd` on the PATH. Clients are tasks that share 16 connections to the leader. The gRPC client
sends prepared bytes, so that it takes as little CPU from the servers as Python allows.
"""

import asyncio
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path

import grpc

import primacy
from primacy.coordination.api import Put, Txn
from primacy.gateway.etcd.messages import pb
from primacy.local.cluster import Cluster
from primacy.runtime import loops

CLIENTS, CONNECTIONS, ROUNDS = 256, 16, 3
VALUE = os.urandom(1024)
Puts = list[Callable[[], Awaitable[object]]]


def start_etcd(stack: ExitStack) -> dict[str, int]:
    """Return each member's client URL and process id."""
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    with ExitStack() as ports:
        sockets = [ports.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
        urls = [f"http://127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    peers, members = ",".join(f"m{n}={urls[n]}" for n in range(3)), {}
    for n, url in enumerate(urls[3:]):
        argv = ["etcd", f"--name=m{n}", f"--data-dir={directory}/{n}", f"--initial-cluster={peers}"]
        argv += [f"--listen-peer-urls={urls[n]}", f"--initial-advertise-peer-urls={urls[n]}"]
        argv += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        process = stack.enter_context(subprocess.Popen(argv, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        members[url] = process.pid
    return members


async def grpc_puts(stack: AsyncExitStack, urls: list[str]) -> Puts:
    def connect(url: str) -> Awaitable[grpc.aio.Channel]:
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        return stack.enter_async_context(grpc.aio.insecure_channel(url.split("//")[1], options))

    for url in urls:
        ask = (await connect(url)).unary_unary("/etcdserverpb.Maintenance/Status")
        status = pb.StatusResponse.FromString(await ask(b"", wait_for_ready=True, timeout=60))
        if status.leader == status.header.member_id:
            channels = [await connect(url) for _ in range(CONNECTIONS)]
            calls = [each.unary_unary("/etcdserverpb.KV/Put") for each in channels]
            puts = (pb.PutRequest(key=b"k%d" % n, value=VALUE) for n in range(CLIENTS))
            return [
                partial(calls[n % CONNECTIONS], p.SerializeToString()) for n, p in enumerate(puts)
            ]
    raise SystemExit("No member is the leader.")


async def native_puts(stack: AsyncExitStack, url: str) -> Puts:
    stores = [await stack.enter_async_context(primacy.open_store(url)) for _ in range(CONNECTIONS)]
    txns = (Txn(then=(Put(f"k{n}", VALUE),)) for n in range(CLIENTS))
    return [partial(stores[n % CONNECTIONS].txn, txn) for n, txn in enumerate(txns)]


def cpu_s(pids: list[int]) -> float:
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(each[11]) + int(each[12]) for each in stats) / os.sysconf("SC_CLK_TCK")


async def measure(puts: Puts, pids: list[int], seconds: float) -> tuple[float, float, float]:
    """Return puts per second, and the servers' and the client's CPU microseconds per put."""
    began, servers, own, count = time.monotonic(), cpu_s(pids), time.process_time(), 0

    async def client(put: Callable[[], Awaitable[object]]) -> None:
        nonlocal count
        while time.monotonic() < began + seconds:
            await put()
            count += 1

    await asyncio.gather(*map(client, puts))
    servers, own = cpu_s(pids) - servers, time.process_time() - own
    return count / (time.monotonic() - began), 1e6 * servers / count, 1e6 * own / count


def pids_of(cluster: Cluster) -> list[int]:
    return [each.pid for node in cluster.processes.nodes for each in cluster.processes.all_of(node)]


async def compare(etcd: dict[str, int], native: Cluster, api: Cluster, seconds: float) -> None:
    async with AsyncExitStack() as stack:
        cases = {
            "etcd": (await grpc_puts(stack, list(etcd)), list(etcd.values())),
            "native": (await native_puts(stack, native.store_url), pids_of(native)),
            "etcd API": (await grpc_puts(stack, api.etcd_endpoints), pids_of(api)),
        }
        rounds = [{k: await measure(*v, seconds) for k, v in cases.items()} for _ in range(ROUNDS)]
    base = statistics.median(each["etcd"][0] for each in rounds)
    for name in cases:
        rate, servers, own = (statistics.median(r[name][n] for r in rounds) for n in range(3))
        cost = f"CPU per put: servers {servers:.0f} us, client {own:.0f} us"
        print(f"{name:<9}{rate:7.0f} puts/s  {rate / base:.2f} x etcd  {cost}")


def main() -> None:
    start = partial(primacy.local_cluster, store_only=True, partitions=False)
    with ExitStack() as stack:
        etcd = start_etcd(stack)
        native, api = stack.enter_context(start()), stack.enter_context(start(etcd_api=True))
        loops.run(compare(etcd, native, api, float(sys.argv[1]) if sys.argv[1:] else 3.0))


if __name__ == "__main__":
    main()
