"""What an administrator does to single MySQL servers."""

import pytest
from tests.integration.mariadb import administration_cases as shared
from tests.integration.mariadb import statement_cases
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.reconfiguring import configure, warns
from tests.integration.mysql.conftest import SMALL

from primacy.engines.mariadb.seed import check_contents
from primacy.errors import Rejected, Unavailable

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.mark.parametrize(
    "test",
    [
        shared.test_accounts_are_restored_without_a_restart,
        shared.test_replication_passwords_are_renewed,
        shared.test_failing_init_connect_is_reported,
        shared.test_server_starts_without_its_table_of_accounts,
        shared.test_only_copy_goes_on_after_its_log_is_reset,
        shared.test_replica_with_a_filter_cannot_be_promoted,
        shared.test_held_log_does_not_expire_until_it_is_released,
        shared.test_port_in_use_is_no_reason_for_a_copy,
        statement_cases.test_replica_runs_every_statement,
    ],
)
async def test_as_on_mariadb(trio, test):
    await test(trio)


async def test_tables_that_a_copy_would_empty_are_refused(trio):
    async with trio:
        far = trio[A].settings.state_dir.with_name("far")
        far.mkdir()
        far.chmod(0o777)
        relaxed = {"disabled_storage_engines": "", "innodb_directories": str(far)}
        configure(trio, further=SMALL | relaxed)
        await trio.start(A)
        await trio.lead(A, 1, acks=0)
        node, data = trio[A], trio[A].settings.layout.data
        await node.sql("CREATE DATABASE shop")
        await node.sql("CREATE TABLE shop.legacy (n INT) ENGINE=MyISAM")
        await node.until(warns("`ALTER TABLE shop.legacy ENGINE = InnoDB`"))
        with pytest.raises(Rejected, match=r"shop\.legacy"):
            check_contents(data, {}, is_restored=False)
        async with node.engine.serve():
            with pytest.raises(Unavailable, match=r"would lack rows.*shop\.legacy"):
                await trio[B].engine.clone(A, lambda _: None)
        await node.sql("ALTER TABLE shop.legacy ENGINE = InnoDB")
        await node.until(lambda seen: not seen.findings)
        assert check_contents(data, {}, is_restored=False) == []
        await node.sql(f"CREATE TABLE shop.far (n INT) DATA DIRECTORY = '{far}'")
        await node.engine.stop()
        with pytest.raises(Rejected, match=r"outside the data directory: shop\.far"):
            check_contents(data, {}, is_restored=False)


async def test_idle_semi_synchronous_primary_shuts_down_cleanly(trio):
    async with trio:
        await trio.start(A, B)
        await trio.lead(A, 1, B)
        await trio[A].engine.beat()
        await trio[A].engine.stop()
        assert "Shutdown complete" in trio[A].settings.layout.server_log.read_text()
