"""The URL that a deployment prints."""

import dj_database_url
import environ
import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import make_url
from sqlalchemy.dialects import mysql, postgresql
from tests.integration.manual.blocks import ROOT

from primacy.cli.init_file import InitOptions, checked, rendered
from primacy.deploy.servers import server_of
from primacy.deploy.urls import portable_url
from primacy.driver.target import target_of
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions.mysql import _parse

NODES = (("a", "127.0.0.1"), ("b", "127.0.0.2"), ("c", "127.0.0.3"))


def test_the_postgresql_url_has_the_timeouts_of_the_guide(tmp_path):
    options = InitOptions(name="shop", engine="postgresql", nodes=NODES, state_dir="state")
    config = checked(rendered(options), tmp_path)
    plain, timeouts = server_of(config).url(config, "app").split("?")
    assert plain == server_of(config).plain_url(config, "app")
    assert f"ca.crt&{timeouts}\n" in (ROOT / "docs/manual/clients.md").read_text()


@pytest.mark.parametrize(
    ("engine", "page"),
    [
        ("postgresql", "manual/clients"),
        ("mariadb", "manual/clients"),
        ("sqlite", "topics/frameworks"),
    ],
)
def test_the_guides_show_the_printed_url(tmp_path, engine, page):
    nodes = [(name, host.replace("127.", "10.")) for name, host in NODES]
    options = InitOptions(name="shop", engine=engine, nodes=nodes, has_tls=True)
    config = checked(rendered(options), tmp_path)
    printed = portable_url(server_of(config).url(config, "app"))
    assert printed in (ROOT / f"docs/{page}.md").read_text()


def test_the_mysql_url_has_the_timeouts_of_the_guide_and_can_name_a_shard(tmp_path):
    options = InitOptions(name="shop", engine="mariadb", nodes=NODES, state_dir="s")
    config = checked(rendered(options), tmp_path)
    url = server_of(config).url(config, "app")
    _, arguments = mysql.pymysql.dialect().create_connect_args(make_url(url))
    guide = (ROOT / "docs/manual/clients.md").read_text()
    for name in ("connect_timeout", "read_timeout", "write_timeout"):
        assert f"{name}={arguments[name]!r}," in guide
    assert _parse(url) == _parse(server_of(config).plain_url(config, "app"))


ADDRESSES = [
    "127.0.0.1:3307,127.0.0.2:3307,127.0.0.3:3307",
    "localhost:4000,localhost:4010",
    "[::1]:3307,[::2]:3307",
]


@pytest.mark.parametrize("addresses", ADDRESSES)
def test_every_parser_finds_the_addresses_in_a_portable_postgresql_url(addresses):
    url = f"postgresql://app:p%40ss@{addresses}/shop?sslrootcert=a%20b/ca.crt"
    expected, portable = conninfo_to_dict(url), portable_url(url)
    assert conninfo_to_dict(portable) == expected
    _, arguments = postgresql.psycopg.dialect().create_connect_args(make_url(portable))
    assert arguments == expected
    for settings in (dj_database_url.parse(portable), environ.Env.db_url_config(portable)):
        assert (settings["HOST"], settings["PORT"]) == ("", "")
        login = {
            "dbname": settings["NAME"],
            "user": settings["USER"],
            "password": settings["PASSWORD"],
        }
        assert login | settings["OPTIONS"] == expected
    sharded = ShardedUrl("postgresql", "", secret="key")
    shard = sharded.new_shard("s1", portable)
    assert conninfo_to_dict(sharded.shard_url(shard)) == expected
    assert conninfo_to_dict(shard.short_url).keys() == {"user", "host", "port", "dbname"}


@pytest.mark.parametrize("addresses", ADDRESSES)
@pytest.mark.parametrize("options", ["", "?tls_ca=ca.crt"])
def test_a_portable_sqlite_url_has_the_same_target(addresses, options):
    url = f"primacy://app:secret@{addresses}/db{options}"
    portable = portable_url(url)
    assert target_of(portable) == target_of(url)
    assert target_of(make_url(portable).render_as_string(hide_password=False)) == target_of(url)


def test_a_url_with_one_address_is_portable():
    url = "postgresql://app@127.0.0.1:3307/app"
    assert portable_url(url) == url
