"""The exposed passwords in old data are replaced under load.

Their verifiers get a single iteration.
"""

from contextlib import nullcontext

import pytest
from tests.conformance.engine.cluster import EngineCluster
from tests.conformance.engine.harness import A, B, C
from tests.conformance.engine.postgresql import PostgresHarness
from tests.integration.mariadb.conftest import folder_for_all

from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.settings import AGENT_ROLE, node_role
from primacy.errors import Unavailable

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ITERATIONS = r"""
SELECT string_agg(DISTINCT substring(rolpassword FROM '\$(\d+):'), ' ')
FROM pg_authid WHERE rolname LIKE 'primacy%'"""


async def accepts(settings, role, version):
    login = settings.login(settings.node, role) | {"password": settings.password(role, version)}
    login["options"] = ""
    pool = Pool(lambda: nullcontext(login))
    try:
        return await pool.value("SELECT true")
    except Unavailable as error:
        if "password authentication failed" not in error.what:
            raise
        return False
    finally:
        pool.close()


async def check_renewal(cluster):
    settings = cluster.harness.settings
    roles = (AGENT_ROLE, node_role(C))
    async with cluster[A].upkeep._running_steps:  # noqa: SLF001 - its own rounds would renew them.
        for role, verifier in catalog.generations(settings[A])[-1].items():
            await cluster.harness.sql(A, f"ALTER ROLE {role} PASSWORD '{verifier}'")
        assert [await accepts(settings[A], role, 1) for role in roles] == [True, True]
        assert await cluster.harness.sql(A, ITERATIONS) == "4096"

    await cluster[A].upkeep.run_once()
    assert [await accepts(settings[A], role, 2) for role in roles] == [True, True]
    assert [await accepts(settings[A], role, 1) for role in roles] == [False, False]
    assert not (await cluster.seen(A)).findings
    assert await cluster.harness.sql(A, ITERATIONS) == "1"
    await cluster.write(A)

    ended = "SELECT count(pg_terminate_backend(pid, 10000)) FROM pg_stat_replication"
    assert await cluster.harness.sql(A, ended) >= 2
    await cluster.write(A)
    await cluster.equal(A, B, C)

    await cluster.hand_over(A, B, C)
    await cluster[B].upkeep.run_once()
    await cluster.write(B)
    await cluster.equal(B, A, C)
    assert [await accepts(settings[B], role, 1) for role in roles] == [False, False]


async def test_passwords_are_renewed_without_breaking_replication():
    with folder_for_all() as root:
        harness = PostgresHarness(root)
        try:
            await harness.make_template()
            await (cluster := EngineCluster(harness)).ready()
            await check_renewal(cluster)
        finally:
            await harness.close()
