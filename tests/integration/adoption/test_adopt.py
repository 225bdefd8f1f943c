"""Adopts real servers under a write load with the command line, and leaves primacy again."""

import random
import re
import shutil
import tomllib
from contextlib import ExitStack

import pytest
import tomlkit
from tests.integration.adoption.adopting import (
    begin,
    check_nodes,
    cluster_of,
    parallel_replica,
    primacy,
    settings_for,
    writing,
)
from tests.integration.adoption.adopting import source as source
from tests.integration.adoption.sources import (
    DRIVER_ERRORS,
    MariaDb,
    MySql,
    Postgres,
    eventually,
)
from tests.integration.postgresql.torn_wal import ENDINGS, crash_at

from primacy.clock import SystemClock
from primacy.config.sections import PORTS_PER_NODE
from primacy.local.cluster import Cluster
from primacy.local.engines.postgresql import superuser
from primacy.local.nodes import LocalCluster
from primacy.local.options import merged, parse_setting
from primacy.net.tls import Identity, Kind
from primacy.operations.adoption.api import SourceUrl
from primacy.operations.adoption.mariadb import MariaDbSource
from primacy.runtime.ports import PortBlocks
from primacy.security.authority import Authority, chain_pem

pytestmark = [pytest.mark.integration, pytest.mark.servers]


def change_settings(source):
    """Return a query whose result has changed, and the options that the adoption then needs."""
    if source.engine == "postgresql":
        with (source.data / "postgresql.conf").open("a") as file:
            file.write("DateStyle = 'SQL, DMY'\nsearch_path = 'public, \"A=b\"'\napp.tenant = 7\n")
        source.stop()
        source.start("--TimeZone=Asia/Tokyo")
        parts = "'1/2/2020 UTC'::timestamptz, current_setting('search_path')"
        return f"SELECT concat({parts}, current_setting('app.tenant', true))", []
    source.admin("SET GLOBAL time_zone = '+09:00', GLOBAL sql_mode = 'PIPES_AS_CONCAT'")
    remedies = [each["remedy"] for each in begin(source, "--dry-run", code=2)["must_change"]]
    settings = [re.match(r'Set (\S+) = (".*?")', each).groups() for each in remedies]
    return "SELECT FROM_UNIXTIME(0) || 'x'", [f"--set={key}={text}" for key, text in settings]


@pytest.mark.parametrize("source", [MariaDb, Postgres, MySql], indirect=True)
@pytest.mark.soak_on(MariaDb, MySql)
def test_adopt_under_load_and_leave(source):
    is_postgres = source.engine == "postgresql"
    table = "UNLOGGED TABLE odd (id int)" if is_postgres else "TABLE odd (id int) ENGINE = MyISAM"
    source.query(f"CREATE {table}")
    if is_postgres:  # It fits a call in the checks better than the built-in function does.
        source.query(
            "CREATE FUNCTION format(text, name, text) RETURNS text RETURN 'ran as ' || current_user"
        )
    if source.engine == "mariadb":  # The server counts the signals.
        witness = "CREATE OR REPLACE FUNCTION witness() RETURNS int DETERMINISTIC"
        source.admin("SET GLOBAL log_bin_trust_function_creators = 1")
        source.query(f"{witness} RETURN 1")
        source.query("CREATE VIEW seen AS SELECT ROUND(1.5, witness()) AS a FROM ledger")
        source.query(f"{witness} BEGIN SIGNAL SQLSTATE '45000'; RETURN 1; END")
    (finding,) = begin(source, "--dry-run", code=2)["must_change"]
    assert finding["problem"].endswith("odd")
    assert list(source.root.parent.iterdir()) == [source.root]
    source.query("DROP TABLE odd")
    if is_postgres:
        as_app = source.url.replace("//admin:", "//app:")
        (finding,) = primacy(source, "adopt", as_app, "--dry-run", code=2)["must_change"]
        assert "from-postgresql.md" in finding["remedy"]
    if source.engine == "mariadb":
        source.admin(f"CREATE TABLE shop.`far-off` (id int) DATA DIRECTORY '{source.root}/far'")
        (finding,) = begin(source, "--dry-run", code=2)["must_change"]
        assert finding["problem"].endswith("shop.`far-off`")
        source.query("DROP TABLE `far-off`")
        source.admin(
            "CREATE TABLE shop.by_id (n INT PRIMARY KEY, s BIGINT UNSIGNED AS ROW START,"
            " e BIGINT UNSIGNED AS ROW END, PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING"
        )
        (finding,) = begin(source, "--dry-run", code=2)["must_change"]
        assert finding["problem"].endswith("writes to them fail: shop.by_id")
        source.query("DROP TABLE by_id")
        source.admin("CREATE ROLE staff", "CREATE USER `o'``%s`, gone ACCOUNT LOCK")
        source.admin("ALTER USER `o'``%s` ACCOUNT UNLOCK")
    question, options = change_settings(source)
    answer = source.query(question)

    with writing(source) as acknowledged, source.connect() as idle:
        assert begin(source, *options)["state"] == "following"
        if source.engine == "mariadb":
            signals = "information_schema.global_status WHERE variable_name = 'COM_SIGNAL'"
            assert source.admin(f"SELECT variable_value FROM {signals}") == ["0"]
        source.query("CREATE TABLE later (id serial PRIMARY KEY)")
        if not is_postgres:
            source.query("CREATE EVENT off ON SCHEDULE EVERY 1 DAY DISABLE DO SELECT 1")
        cutover = ["adopt", "--cutover"]
        if is_postgres:
            source.admin("SELECT pg_create_physical_replication_slot('standby')")
            (finding,) = primacy(source, *cutover, code=2)["must_change"]
            assert finding["problem"].endswith(": the absent user of the slot standby")
            cutover.append("--confirm-no-promotion")
        result = primacy(source, *cutover)
        with pytest.raises(DRIVER_ERRORS):
            idle.cursor().execute("SELECT 1")
    assert result["source_state"] == ("stopped" if is_postgres else "read-only")
    with pytest.raises(DRIVER_ERRORS, match=r"read-only|account is locked|Connection refused"):
        source.query("INSERT INTO ledger VALUES (0)")
    check_nodes(source, acknowledged)
    source.stop()
    if not is_postgres:
        source.start()
        with pytest.raises(DRIVER_ERRORS, match=r"read-only|account is locked"):
            source.query("INSERT INTO ledger VALUES (0)")
        source.stop()

    cluster = cluster_of(source)
    port = cluster.config.node(primary := cluster.wait_until_ready()).rw_port
    source.query("INSERT INTO later VALUES (7)", port=port)
    assert source.query(question, port=port) == answer
    if not is_postgres:
        events = source.query("SELECT status FROM information_schema.events", port=port)
        assert events == ["DISABLED"]

    primacy(source, "pause")
    primacy(source, "down")
    source.data = cluster.config.state_dir(primary) / ("data/pgdata" if is_postgres else "data")
    source.start()
    source.admin("DROP SCHEMA primacy" + " CASCADE" * is_postgres)
    assert source.query("INSERT INTO later VALUES (8)", "SELECT id FROM later") == [7, 8]


@pytest.mark.soak
@pytest.mark.parametrize("source", [MariaDb, Postgres, MySql], indirect=True)
def test_a_crashed_node_delays_the_cutover_and_then_catches_up(source):
    with writing(source) as acknowledged:
        begin(source)
        cluster = cluster_of(source)
        cluster.kill("c")
        assert "c: " in primacy(source, "adopt", "--cutover", "--timeout=3", code=1)
        source.query("INSERT INTO ledger VALUES (0)")
        assert set(primacy(source, "adopt", "--status")["nodes"]) == {"a", "b", "c"}
        begin(source)
        primacy(source, "adopt", "--cutover")
    check_nodes(source, [0, *acknowledged])
    assert primacy(source, "adopt", "--cutover")["pause_s"] is None
    assert "no node" in primacy(source, "adopt", "--cancel", code=2)
    cluster.kill()
    port = cluster.config.node(cluster.wait_until_ready()).rw_port
    assert source.query("SELECT count(*) FROM ledger", port=port)[0] > len(acknowledged)


@pytest.mark.soak
@pytest.mark.parametrize("source", [MariaDb], indirect=True)
def test_a_write_that_bypasses_read_only_abandons_the_cutover(source):
    source.admin("CREATE USER mighty", "GRANT ALL ON *.* TO mighty")
    assert "'mighty'@'%'" in begin(source, code=2)["must_change"][0]["problem"]
    source.admin("REVOKE READ_ONLY ADMIN ON *.* FROM mighty")
    source.admin("INSERT INTO mysql.gtid_slave_pos VALUES (0, 1, 1, 30)")  # As a dump does.
    backup = source.back_up()
    with writing(source, user="admin") as acknowledged:
        eventually(lambda: len(acknowledged) > 30)
        begin(source, "--nodes=1", f"--backup={backup}")
        assert "accepts writes again" in primacy(source, "adopt", "--cutover", code=1)
    source.query("INSERT INTO ledger VALUES (0)")
    with source.connect() as blocker:
        blocker.cursor().execute("LOCK TABLES ledger WRITE")
        primacy(source, "adopt", "--cutover")
    check_nodes(source, [0, *acknowledged])


@pytest.mark.soak
@pytest.mark.parametrize("source", [MariaDb], indirect=True)
def test_only_the_accounts_that_a_cutover_has_locked_are_unlocked(source):
    source.admin("CREATE USER gone ACCOUNT LOCK")
    locked = "SELECT User FROM mysql.global_priv WHERE Priv LIKE '%locked\":true%' ORDER BY 1"
    before, position = source.admin(locked), source.admin("SELECT @@gtid_binlog_pos")
    adopted = MariaDbSource(SourceUrl.parse(source.url), None, SystemClock())
    for is_abandoned in (True, False):
        notice = adopted.make_fence_last()
        assert source.admin(locked) == ["app", *before]
        adopted.unfence() if is_abandoned else source.admin(notice.partition("there: ")[2])
        assert source.admin(locked) == before
    assert source.admin("SELECT @@gtid_binlog_pos") == position


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("source", [MariaDb], indirect=True)
def test_a_backup_of_a_busy_replica_repeats_no_transaction(source):
    with parallel_replica(source) as replica:
        replica.admin(
            "SET GLOBAL binlog_commit_wait_count = 99, GLOBAL binlog_commit_wait_usec = 200000"
        )
        source.query("FOR id IN 1..1500 DO INSERT INTO ledger VALUES (id); END FOR")
        backup = replica.back_up()
        assert 0 < replica.query("SELECT count(*) FROM ledger")[0] < 1500
    begin(source, "--nodes=1", f"--backup={backup}")
    primacy(source, "adopt", "--cutover", "--confirm-no-promotion")
    check_nodes(source, range(1, 1501))


@pytest.mark.parametrize("source", [Postgres], indirect=True)
def test_adoption_stops_if_the_cluster_would_admit_or_refuse_other_roles(source):
    source.admin(
        "CREATE ROLE staff; CREATE USER dba SUPERUSER PASSWORD 'x' IN ROLE staff",
        "CREATE USER cron PASSWORD 'x'; CREATE USER unable",
        "CREATE USER root SUPERUSER PASSWORD 'x'; CREATE USER far PASSWORD 'x'",
        "CREATE USER web PASSWORD 'x'",
    )
    rules = ["host all +staff all reject", "host postgres web all reject"]
    rules += ["host all,replication admin,app,dba,root,web all md5", "host all far 10.1.2.3/32 md5"]
    (source.data / "pg_hba.conf").write_text("\n".join(rules) + "\n")
    source.admin("SELECT pg_reload_conf()")
    with source.connect(user="admin"):
        refusal = str(begin(source, "--dry-run", code=2)["must_change"])
    assert "would admit them: cron, dba, far, web (to postgres)" in refusal
    assert "which log in as admin: 127.0.0.1" in refusal
    with source.connect(user="admin"):
        begin(source, "--dry-run", "--set=postgresql.hba=['host all admin,app all scram-sha-256']")


@pytest.mark.soak
@pytest.mark.parametrize("source", [Postgres], indirect=True)
def test_cancel_frees_the_slots_and_an_unclean_stop_is_no_cutover(source):
    begin(source, "--nodes=1")
    assert source.admin("SELECT count(*) FROM pg_replication_slots") == [1]
    primacy(source, "adopt", "--cancel")
    assert source.admin("SELECT count(*) FROM pg_replication_slots") == [0]
    begin(source)
    crash = f"--stop-command=sh -c 'kill -QUIT {source.process.pid}'"
    assert "start it again" in primacy(source, "adopt", "--cutover", crash, "--max-pause=5", code=1)
    source.stop()
    source.start()
    source.query("INSERT INTO ledger VALUES (0)")
    primacy(source, "adopt", "--cutover", f"--stop-command=sh -c 'kill -INT {source.process.pid}'")
    check_nodes(source, [0])


@pytest.mark.soak
@pytest.mark.parametrize("source", [MariaDb, Postgres, MySql], indirect=True)
@pytest.mark.release_on.with_args(Postgres)
def test_cutover_needs_confirmation_if_the_source_has_or_had_a_replica(source):
    def named(findings):
        return [each["problem"] for each in findings if "has replicas" in each["problem"]]

    assert not named(begin(source, "--dry-run")["warnings"])
    with source.replica() as description:
        (warning,) = named(begin(source, "--nodes=1")["warnings"])
        assert warning.endswith(f": {description}")
        assert named(primacy(source, "adopt", "--cutover", code=2)["must_change"]) == [warning]
    assert named(primacy(source, "adopt", "--cutover", code=2)["must_change"]) == [warning]
    source.query("INSERT INTO ledger VALUES (1)")
    primacy(source, "adopt", "--cutover", "--confirm-no-promotion")
    check_nodes(source, [1])


@pytest.mark.soak
@pytest.mark.parametrize("source", [Postgres], indirect=True)
def test_a_dropped_slot_is_reported_with_a_remedy_that_works(source):
    begin(source, "--nodes=1")
    cluster_of(source).kill("a")
    drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
    eventually(lambda: source.admin(drop))
    assert "was dropped" in begin(source, "--timeout=30", code=1)
    primacy(source, "adopt", "--cancel")
    begin(source)
    primacy(source, "adopt", "--cutover")
    check_nodes(source, [])


def restart_with_tls(source):
    """Return the file of the authority that signed the source's certificate."""
    authority, ca, pem = Authority.create("old"), source.root / "ca.pem", source.root / "server.pem"
    ca.write_bytes(chain_pem([authority.certificate]))
    pem.write_bytes(authority.issue(Identity(Kind.NODE, "old"), ["127.0.0.1"]))
    pem.chmod(0o600)
    shutil.chown(pem, "nobody")
    source.stop()
    if source.engine == "postgresql":
        source.start("--ssl=on", f"--ssl-cert-file={pem}", f"--ssl-key-file={pem}")
    else:
        source.start(f"--ssl-cert={pem}", f"--ssl-key={pem}", "--require-secure-transport")
    return ca


@pytest.mark.soak
@pytest.mark.parametrize("source", [MariaDb, Postgres, MySql], indirect=True)
def test_hosts_take_their_own_copies_with_tls(source):
    root, url = source.root.parent, f"{source.url}?ssl_ca={restart_with_tls(source)}"
    with PortBlocks(random.Random()) as ports, ExitStack() as stack:
        places = [f"--base-port={ports.take_range(PORTS_PER_NODE)}", f"--state-dir={root}/state"]
        nodes = ["--node=a=127.0.0.2", "--node=b=127.0.0.3", "--witness=w=127.0.0.4"]
        primacy(
            source, "init", "--name=shop", f"--engine={source.engine}", "--tls", *places, *nodes
        )
        file, settings = root / "primacy.toml", map(parse_setting, settings_for(source))
        file.write_text(tomlkit.dumps(merged(tomllib.loads(file.read_text()), *settings)))
        cluster = Cluster(LocalCluster(root, clock=SystemClock()))
        stack.callback(cluster.close)
        with writing(source) as acknowledged:
            for node in "ab":
                assert primacy(source, "adopt", url, "--node", node)["state"] == "copied"
            cluster.start(wait=False)
            primacy(source, "adopt", "--cutover")
        address = cluster.config.node("b").rw
        found = source.query("SELECT id FROM ledger", host=address.host, port=address.port)
        assert set(acknowledged) <= set(found)


@pytest.mark.soak
@pytest.mark.parametrize("source", [Postgres], indirect=True)
@pytest.mark.parametrize("ending", ["header-torn-at-segment-end", "segments-torn-at-segment-end"])
def test_copies_follow_a_source_that_fails_over_within_a_record(source, ending):
    begin(source)
    config = cluster_of(source).config
    with ExitStack() as stack:
        copies = [stack.enter_context(superuser(config, node)) for node in config.nodes]
        crash_at(ENDINGS[ending], source.connect(user="admin"), copies)
    source.process.wait()
    (source.data / "standby.signal").touch()
    source.start()
    source.admin("SELECT pg_promote()")
    source.query("INSERT INTO ledger VALUES (1)")
    primacy(source, "adopt", "--cutover")
    check_nodes(source, [1])
