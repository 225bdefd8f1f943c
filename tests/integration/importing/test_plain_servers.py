"""What needs a target of version 15, or special files, is tried between two plain servers."""

import shutil
import ssl
import subprocess
import tempfile
from pathlib import Path

import psycopg
import pytest
from tests import servers
from tests.integration.importing.sources import plain_server
from tests.polling import until

from primacy.operations.importing.checks import check
from primacy.operations.importing.record import Record
from primacy.operations.importing.servers import Target, connect_source, parse_source
from primacy.operations.importing.steps import Import

pytestmark = [pytest.mark.integration, pytest.mark.servers]

EXTENSION = """
CREATE TABLE units (id serial PRIMARY KEY, name text, is_standard bool DEFAULT false);
INSERT INTO units (name, is_standard) VALUES ('metre', true);
CREATE TABLE jobs (run_as name);
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY;
SELECT pg_extension_config_dump('units', 'WHERE NOT is_standard');
SELECT pg_extension_config_dump('units_id_seq', '');
SELECT pg_extension_config_dump('jobs', '')"""
SCHEMA = """
ALTER ROLE admin CREATEROLE BYPASSRLS;
CREATE EXTENSION units;
GRANT ALL ON units, units_id_seq, jobs TO admin;
SET ROLE admin;
INSERT INTO units (name) VALUES ('foot');
INSERT INTO jobs VALUES ('postgres');
CREATE TABLE lengths (unit int REFERENCES units);
INSERT INTO lengths VALUES (2)"""
SERVER_WIDE = (
    "TimeZone = 'Asia/Tokyo'",
    "DateStyle = SQL, DMY",
    "IntervalStyle = iso_8601",
    'search_path = public, "A b"',
)
RESULTS = """
SELECT '1/2/2020 UTC'::timestamptz::text, '1 day'::interval::text, current_setting('search_path')"""


@pytest.fixture(scope="module")
def bin_dir():
    """A private copy of Debian's version 15, to which an extension can be added."""
    servers.directory("postgresql")
    with tempfile.TemporaryDirectory() as root:
        Path(root).chmod(0o755)
        for part in ("lib/postgresql/15", "share/postgresql/15"):
            unneeded = shutil.ignore_patterns("bitcode", "man")
            shutil.copytree(Path("/usr", part), Path(root, part), ignore=unneeded)
        yield Path(root, "lib/postgresql/15/bin")


@pytest.fixture(scope="module")
def source(bin_dir):
    with plain_server(bin_dir) as server:
        server.reset(is_empty=True)
        yield server


def offer_extension(bin_dir, script):
    folder = bin_dir.parents[3] / "share/postgresql/15/extension"
    (folder / "units.control").write_text("default_version = '1'")
    (folder / "units--1.sql").write_text(script)


def test_configuration_rows_arrive_and_the_login_cannot_reach_the_host(source, bin_dir, tmp_path):
    offer_extension(bin_dir, EXTENSION)
    source.as_provider(SCHEMA)
    for setting in SERVER_WIDE:
        source.provider("-c", f"ALTER SYSTEM SET {setting}", "-c", "SELECT pg_reload_conf()")
    source.as_provider("ALTER DATABASE shop SET IntervalStyle = sql_standard")
    record = Record(source=parse_source(source.url()), is_offline=True)
    with plain_server(bin_dir) as server:
        login = {"host": str(server.folder), "port": str(server.port), "user": "postgres"}
        target = Target(login | {"dbname": "postgres"}, "shop")
        offer_extension(bin_dir, "DO 'BEGIN RAISE ''must be preloaded''; END'")
        obstacle = check(record, target, print).findings[0]
        assert "must be preloaded" in obstacle.problem
        assert "--exclude-extension units" in obstacle.remedy

        offer_extension(bin_dir, EXTENSION)
        findings = check(record, target, print).findings
        assert [each for each in findings if each.is_blocking] == []
        assert ("CREATEROLE of admin" in str(findings), "public.jobs" in str(findings)) == (
            True,
            True,
        )
        work = Import(tmp_path, record, target, print, 30)
        work.begin()
        source.as_provider("INSERT INTO units (name) VALUES ('yard')")
        work.cut_over()
        assert work.clean_up() == []
        with psycopg.connect(server.url(), autocommit=True) as copy:
            contents = "SELECT array_agg(name ORDER BY id), nextval('units_id_seq') FROM units"
            assert copy.execute(contents).fetchone() == (["metre", "foot", "yard"], 4)
            assert copy.execute(RESULTS).fetchone() == (
                "01/02/2020 09:00:00 JST",
                "1 0:00:00",
                'public, "A b"',
            )
            assert copy.execute("TABLE jobs").fetchall() == []
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                copy.execute("GRANT pg_execute_server_program TO admin")


def test_a_client_certificate_is_presented(source):
    data = source.folder / "data"
    key = source.folder / "client.key"
    subprocess.run(["install", "-m", "600", data / "server.key", key], check=True)
    source.provider("-c", "ALTER SYSTEM SET ssl_ca_file = 'server.crt'")
    source.provider("-c", "SELECT pg_reload_conf()")
    until(lambda: source.provider("-c", "SHOW ssl_ca_file"))
    login = parse_source(f"{source.url()}&sslcert={data}/server.crt&sslkey={key}")
    with connect_source(login) as connection:
        presented = "SELECT client_dn FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        assert connection.execute(presented).fetchone() == ("/CN=source",)


def test_the_systems_authorities_are_used_and_the_name_is_checked(source, monkeypatch):
    paths = ssl.get_default_verify_paths()._replace(cafile=str(source.folder / "data/server.crt"))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    login = parse_source(f"{source.url()}&sslrootcert=system")
    connect_source(login | {"host": "source", "hostaddr": "127.0.0.1"}).close()
    with pytest.raises(psycopg.OperationalError, match="does not match host name"):
        connect_source(login)
