"""Drives real sites through the command line and the driver."""

import io
import json
import time
from contextlib import closing, redirect_stdout

import primacy
from primacy.cli.main import exit_code_of
from primacy.driver import idempotency_key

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


def wait_for(read, expected):
    deadline_s = time.monotonic() + DEADLINE_S
    while (found := read()) != expected:
        assert time.monotonic() < deadline_s, found
        time.sleep(0.2)
