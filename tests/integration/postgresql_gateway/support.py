"""Two PostgreSQL shards behind a gateway, and a plain database to compare them with."""

import json
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from urllib.parse import urlsplit

import psycopg
from psycopg.conninfo import conninfo_to_dict
from tests.integration.sharding.differential.commands import command

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.gateway.postgresql.connect import connect as connect_wire
from primacy.local import shards
from primacy.local.engines.postgresql import superuser
from primacy.local.group import Group
from primacy.routing.pgwire import messages, queries
from primacy.sharding.sessions.postgresql import _DEFAULTS


@dataclass
class Site:
    group: Group
    url: str
    plain_url: str

    def shard(self, arguments):
        assert command(self.group.url, arguments.split()), arguments

    def on_both(self, sql):
        for url in (self.url, self.plain_url):
            with connect(url) as connection:
                connection.execute(sql)

    def on_shards(self, sql):
        """The first value of the statement on each shard, without the gateway."""
        found = []
        for member in self.group.members.values():
            with connect(member.url) as connection:
                connection.execute("SET primacy.one_shard = on")
                found.append(value(connection, sql))
        return found

    def as_superuser(self, sql):
        for member in self.group.members.values():
            with superuser(member.config, member.primary, "app") as connection:
                connection.execute(sql)

    def database(self, name):
        """Create an empty plain database, and return its URL."""
        with connect(self.group.first.url) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return urlsplit(self.group.first.url)._replace(path=name).geturl()


@contextmanager
def site(nodes=1, lease_ttl_s=30, **options):
    settings = {"cluster": {"lease_ttl_s": lease_ttl_s}}
    with shards.local_shards(
        2, engine="postgresql", nodes=nodes, settings=settings, partitions=False, **options
    ) as group:
        made = Site(group, group.describe()["postgres_url"], "")
        made.plain_url = made.database("plain")
        yield made


@contextmanager
def serving(found, *options):
    """Run `primacy shard serve`, and yield its process and its URL."""
    argv = [sys.executable, "-m", "primacy", "shard", "serve", "--url", found.group.url]
    argv += ["--port", "0", "--json", *map(str, options)]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
        try:
            port = json.loads(process.stderr.readline())["port"]
            yield process, found.url.replace(f":{urlsplit(found.url).port}/", f":{port}/")
        finally:
            process.terminate()


def connect(url, **options):
    return psycopg.connect(url, autocommit=True, **options)


def value(connection, sql, parameters=None):
    return connection.execute(sql, parameters).fetchone()[0]


def run(name, *arguments, **options):
    argv = [find_bin_dir() / name, *arguments]
    done = subprocess.run(argv, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Wire:
    """A client that sends any messages, and reports the answers."""

    def __init__(self, url):
        self.link = connect_wire(_DEFAULTS | conninfo_to_dict(url, connect_timeout=120), {}).link
        self.link.set_deadline(120)

    def close(self):
        self.link.socket.close()

    def exchange(self, data, until=b"Z"):
        self.link.write(data)
        answers = []
        while not answers or answers[-1][0] not in until:
            kind = bytes([self.link.peek()])
            if kind == b"E" and answers[-1:] == [(b"2", b"")]:
                answers.pop()  # The gateway finds at Execute what a server may find at Bind.
            answers.append((kind, _comparable(kind, self.link.take_body())))
        return answers


def _comparable(kind, body):
    if kind in b"EN":
        fields = queries.decode_notice(body)
        return fields[b"V"], fields[b"C"]
    if kind == b"T":
        return [each._replace(table=0, position=0) for each in queries.decode_fields(body)]
    return body


def query(sql):
    return messages.message(b"Q", sql.encode(), b"\0")
