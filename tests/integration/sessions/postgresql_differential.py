"""Runs seeded programs directly, and through a router with a switchover at a random point."""

import random
from contextlib import ExitStack

import psycopg
import pytest
from tests.integration.postgresql.conftest import admin
from tests.integration.sessions.postgresql_programs import SCHEMA, Generator, run
from tests.integration.sessions.support import url_at


def compare(cluster, seed, *, session_count, length):
    """Return the number of sessions that moved, and of those that ended with their reason."""
    rng, primary = random.Random(seed), cluster.primary
    direct_port = cluster.config.nodes[primary].database_port
    if not admin(cluster, primary, "SELECT to_regrole('helper')"):
        admin(cluster, primary, "CREATE ROLE helper; GRANT helper TO app")
    database = f"drawn_{seed}"
    admin(cluster, primary, f"CREATE DATABASE {database} OWNER app")

    own_url, urls = cluster.url, [url_at(cluster, node) for node in sorted(cluster.nodes)]

    def connect(url, **options):
        return psycopg.connect(url, dbname=database, autocommit=True, **options)

    with connect(own_url, port=direct_port) as owner:
        owner.execute(SCHEMA)
        generator = Generator(rng, owner)
    programs = [generator.program(length) for _ in range(session_count)]
    expected = []
    for program in programs:
        with connect(own_url, port=direct_port) as direct:
            expected.append([run(direct, step) for step in program.steps])
    with ExitStack() as stack:
        sessions = []
        for program, answers in zip(programs, expected, strict=True):
            routed = connect(rng.choice(urls))
            stack.callback(routed.close)
            point = rng.randrange(length + 1)
            for number in range(point):
                check(seed, program, number, run(routed, program.steps[number]), answers[number])
            sessions.append((routed, point))
        cluster.switchover(force=True)  # The unlogged table has rows.
        outcomes = [
            finish(seed, program, answers, *session)
            for program, answers, session in zip(programs, expected, sessions, strict=True)
        ]
    with connect(own_url) as owner:
        owner.execute("TRUNCATE staging")  # Or later switchovers would be refused.
    return outcomes.count(True), outcomes.count(False)


def finish(seed, program, answers, routed, point):
    if reasons := program.reasons[point]:
        with pytest.raises(psycopg.errors.AdminShutdown, match="|".join(reasons)):
            routed.execute("SELECT 1")
        return False
    for number in range(point, len(program.steps)):
        answer = run(routed, program.steps[number])
        check(seed, program, number, answer, answers[number], point)
    return True


def check(seed, program, number, answer, expected, point=None):
    if answer != expected:
        steps = [repr(each) for each in program.steps[: number + 1]]
        steps.insert(len(steps) if point is None else point, "-- the switchover")
        differing = [
            ([row for row in one[3] if row not in other[3]], one[:3], one[4])
            for both in zip(answer, expected, strict=False)
            for one, other in (both, both[::-1])
        ]
        raise AssertionError("\n".join((f"seed {seed}", *steps, *map(repr, differing))))
