"""The versions of etcd that can revoke a lease in use are refused, unless the URL accepts them."""

import json
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext

import pytest
from tests.conformance.locks.support import on
from tests.coordination_services import HOST, LEAKY_CLIENTS
from tests.ports import free_addresses

import primacy
from primacy import recipes
from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.connect import open_cluster_store
from primacy.coordination.lock import Lock
from primacy.coordination.url import parse_url
from primacy.errors import Rejected

pytestmark = [pytest.mark.integration, LEAKY_CLIENTS]


@on(["etcd"])
async def test_old_etcd_keeps_keys_but_grants_leases_only_to_a_cluster(service, name):
    url = service.strict_url
    async with primacy.open_store(url) as store:
        assert (await store.txn(Txn(then=(Put(name, b""),)))).is_success
        for holding in (
            primacy.lock(url, name),
            primacy.election(url, name),
            Lock(store, name, clock=SystemClock()),
            recipes.Semaphore(store, name, 1).acquire(),
        ):
            with pytest.raises(Rejected, match=r"can revoke leases .* add accept_lost_leases=true"):
                await holding.__aenter__()
    async with open_cluster_store(url) as store:
        assert (await store.grant(5)).ttl_s == 5


@asynccontextmanager
async def member(version):
    """Serve only `/version`, or not even that, and yield the address."""
    from aiohttp import web

    app = web.Application()

    async def answer(_):
        return web.Response(text=json.dumps({"etcdserver": version}))

    if version:
        app.router.add_get("/version", answer)
    runner, (address,) = web.AppRunner(app), free_addresses(1)
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, address.port).start()
        yield str(address)
    finally:
        await runner.cleanup()


@pytest.mark.parametrize(
    ("versions", "refusal"),
    [
        (["3.4.31", "3.5.13", "3.6.0", "3.10.1"], ""),
        (["3.3.27"], "etcd 3.3.27"),
        (["3.4.30"], "etcd 3.4.30"),
        (["3.5.12"], "etcd 3.5.12"),
        (["3.5.16", "3.5.2", "3.4.23"], "can revoke leases"),
        (["unknown"], "does not give a version"),
        ([None], "does not give a version"),
    ],
)
async def test_every_member_that_answers_must_be_fixed(versions, refusal):
    from primacy.coordination.backends.etcd_version import check_url

    async with AsyncExitStack() as stack:
        hosts = [await stack.enter_async_context(member(each)) for each in versions]
        url = parse_url(f"etcd://{free_addresses(1)[0]},{','.join(hosts)}")
        with pytest.raises(Rejected, match=refusal) if refusal else nullcontext():
            await check_url(url)


def test_etcd_api_of_primacy_is_not_refused(name):
    with primacy.local_cluster(nodes=1, store_only=True, etcd_api=True, partitions=False) as own:
        url = own.etcd_url.replace("http://", "etcd://")
        with primacy.lock(url, name, 60) as lock:
            assert primacy.lock(url, name).leader().token == lock.token
