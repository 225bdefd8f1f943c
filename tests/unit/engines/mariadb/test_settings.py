"""Server variables, versions and node numbers."""

import pytest
from tests.unit.engines.mariadb.node_settings import settings

from primacy.clock import SystemClock
from primacy.config.mariadb import OWNED_SETTINGS, MariaDb
from primacy.config.mysql import MySql
from primacy.coordination.memory import MemoryStore
from primacy.engines.mariadb.installation import parse_version, version_problem
from primacy.engines.mariadb.node_number import NodeNumber
from primacy.engines.mariadb.observe import is_read_only
from primacy.errors import Rejected


@pytest.mark.parametrize("prefix", ["", "Loose-", "loose_skip_", "AUTOSET_", "maximum-"])
def test_owned_variables_are_refused_in_every_spelling(prefix):
    for name in (*OWNED_SETTINGS, "rpl_semi_sync_master_timeout", "replicate_do_db"):
        for spelling in (name, name.upper(), name.title().replace("_", "-"), name[:-1]):
            assert list(MariaDb(settings={prefix + spelling: 0}).problems()), spelling


@pytest.mark.parametrize("value", ["ON ", "yes", True, 1])
def test_event_scheduler_is_understood(tmp_path, value):
    section = MariaDb(settings={"Event-Scheduler": value})
    assert not list(section.problems())
    assert settings(tmp_path, further=section.variables).runs_events


def test_ambiguous_and_risky_settings_are_refused():
    assert list(MariaDb(settings={"event_scheduler": "maybe"}).problems())
    assert list(MariaDb(settings={"loose_event_sched": "ON"}).problems())
    assert list(MariaDb(binlog_format="statement").problems())
    assert not list(MariaDb(binlog_format="statement", accept_replica_divergence=True).problems())


@pytest.mark.parametrize(
    "variables",
    [
        {"disabled_storage_engines": ""},
        {"default_storage_engine": "MyISAM"},
        {"loose-default-storage-eng": "'memory'"},
    ],
)
def test_settings_that_allow_tables_outside_innodb_are_refused(variables):
    assert list(MySql(settings=variables).problems())
    assert not list(MySql(settings={"default_storage_engine": "InnoDB"}).problems())


def test_white_space_in_the_state_directory_is_refused(tmp_path):
    with pytest.raises(Rejected, match="s p"):
        settings(tmp_path / "s p")


def test_versions():
    for version in ("10.11.9-MariaDB", "11.4.3", "11.8.9-log", "12.0.2"):
        assert not version_problem(parse_version(version))
    for version, wanted in (("10.11.8", "10.11.9"), ("10.5.29", "10.11.9"), ("11.4.2", "11.4.3")):
        assert f"Upgrade to {wanted}" in version_problem(parse_version(version))


def test_read_only_is_a_number_or_a_word():
    assert not any(map(is_read_only, (0, "OFF")))
    assert all(map(is_read_only, (1, "ON", "NO_LOCK", "NO_LOCK_NO_ADMIN")))


async def test_node_numbers_are_kept_and_never_reused(tmp_path):
    store = MemoryStore(SystemClock())

    def number(node, peers):
        return NodeNumber(settings(tmp_path, node, peers), store)

    assert await number("b", "abc").get(is_bootstrap=True) == 2
    assert [await number(node, "bcd").get() for node in "bcd"] == [2, 3, 10]
    assert await number("e", "bce").get() == 11
    store = MemoryStore(SystemClock())
    await number("e", "bce").register(SystemClock())
    assert await number("f", "bef").get() == 12
    (tmp_path / "g").mkdir()
    (tmp_path / "g" / "server.cnf").write_text("server_id      = 70000000  # in every GTID\n")
    assert await number("g", "g").get() == 7


@pytest.mark.parametrize("content", ["", "\0\0", "3\n"])
async def test_damaged_node_number_is_read_from_the_store_again(tmp_path, content):
    number = NodeNumber(settings(tmp_path, "b", "abc"), MemoryStore(SystemClock()))
    assert await number.get(is_bootstrap=True) == 2
    (tmp_path / "b/server.cnf").write_text("server_id = 20000001\n")
    (tmp_path / "b/notes/node-number").write_text(content)
    assert await number.get() == 2
    assert (tmp_path / "b/notes/node-number").read_text() == "2\n"
