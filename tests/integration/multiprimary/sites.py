"""Drives real sites through the command line and the driver."""

import io
import json
import re
import time
from contextlib import closing, contextmanager, redirect_stdout
from itertools import permutations
from random import Random

import primacy
from primacy.cli.main import exit_code_of
from primacy.driver import idempotency_key
from primacy.local.relay_network import RelayNetwork

DEADLINE_S = 120
LONG_LEASE = {"cluster": {"lease_ttl_s": 20}}


def command(site, *words, code=0):
    with redirect_stdout(io.StringIO()) as output:
        found = exit_code_of([*map(str, words), "--json", "--config", str(site.config_path)])
    assert found == code, output.getvalue()
    return json.loads(output.getvalue() or "null")


def links(site, field="state"):
    return {each["name"]: each[field] for each in command(site, "link", "status")["links"]}


def connect(site):
    timeouts = {"timeout_s": DEADLINE_S, "connect_timeout_s": DEADLINE_S}
    return closing(primacy.connect(site.url, isolation_level=None, **timeouts))


def write(site, sql, *parameters):
    with connect(site) as db:
        db.execute(sql, parameters, idempotency_key=idempotency_key())


def rows(site, sql):
    with connect(site) as db:
        return db.execute(sql).fetchall()


def verify(site):
    found = command(site, "link", "verify", "--timeout", DEADLINE_S)
    assert found["is_drained"]
    return found


@contextmanager
def relayed(sites):
    """Move all links onto a relay that can cut them silently. Clients still connect directly."""
    urls = {name: command(site, "link", "url")["url"] for name, site in sites.items()}
    ports = {name: re.findall(r"127\.0\.0\.1:(\d+)", url) for name, url in urls.items()}
    with closing(RelayNetwork(list(sites), Random())) as network:
        network.open({name: list(map(int, found)) for name, found in ports.items()})
        for name, peer in permutations(sites, 2):
            url = urls[peer].replace("127.0.0.1", network.seen(peer, by=name))
            if url.startswith("primacy:"):  # A direct connection would bypass the relay.
                url += "&direct=false" if "?" in url else "?direct=false"
            command(sites[name], "link", "add", peer, url)
        yield network


def isolate(network, sites, name):
    for other in sites.keys() - {name}:
        network.cut(name, other)
        network.cut(other, name)


def wait_for(read, expected):
    deadline_s = time.monotonic() + DEADLINE_S
    while (found := read()) != expected:
        assert time.monotonic() < deadline_s, found
        time.sleep(0.2)


@contextmanager
def single_mariadb(name, **options):
    settings = {"cluster": {"name": name, "lease_ttl_s": 10}}
    options |= {"engine": "mariadb", "nodes": 1, "partitions": False}
    with primacy.local_cluster(settings=settings, **options) as site:
        yield site
