"""Runs `primacy shard` commands on the database under test."""

from collections import Counter, defaultdict
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql
import pytest
from tests.integration.sharding.differential import schema, state, stored_code
from tests.integration.sharding.differential.comparison import (
    Difference,
)
from tests.integration.sharding.differential.script import (
    Script,
    rows,
)
from typer.testing import CliRunner

import primacy
from primacy.cli.commands.shard import app
from primacy.errors import Rejected

SCENARIOS = [  # The area, the initials of the engines, and the function that writes the script.
    ("routines", "pm", stored_code.reading_routine),
    ("views", "spm", stored_code.plain_view),
    ("triggers", "spm", stored_code.trigger),
    ("policies", "p", stored_code.tenant_policy),
    ("session state", "spm", state.session_setting),
    ("schema", "spm", schema.alteration),
    ("concurrency", "spm", state.concurrent_reference_writes),
    ("routines", "pm", stored_code.declared_routine),
    ("triggers", "spm", stored_code.timestamp_trigger),
    ("transactions", "spm", state.transactions),
    ("sequences", "p", state.sequence),
    ("schema", "p", schema.failed_migration),
    ("routines", "pm", stored_code.writing_routine),
    ("schema", "spm", schema.rebuild),
    ("routines", "pm", stored_code.harmless_routine),
    ("routines", "pm", stored_code.replaced_routine),
    ("routines", "p", stored_code.column_expression),
    ("views", "spm", stored_code.reading_view),
    ("triggers", "spm", stored_code.assigning_trigger),
    ("session state", "spm", state.temporary_table),
    ("transactions", "spm", state.reference_writes),
    ("transactions", "spm", state.cascade),
    ("schema", "p", schema.partitions),
    ("schema", "p", schema.type_in_block),
    ("concurrency", "spm", state.concurrent_transfers),
    ("concurrency", "spm", state.concurrent_ids),
    ("concurrency", "p", state.concurrent_job_queue),
    ("concurrency", "p", state.concurrent_advisory_locks),
    ("triggers", "p", stored_code.statement_trigger),
    ("transactions", "spm", state.arbitrary_reference_writes),
    ("sequences", "pm", state.restarted_ids),
    *[("triggers", "spm", stored_code.keyed_trigger)] * 2,
    *[("routines", "pm", stored_code.reading_routine), ("schema", "spm", schema.alteration)] * 3,
    *[("triggers", "spm", stored_code.trigger), ("session state", "spm", state.session_setting)]
    * 2,
    ("policies", "p", stored_code.policy),
]
ACCEPTED_MIN = 0.6
ACCEPTED_IN_EACH_AREA_MIN = 0.3
"""Shares of the statements that run on both databases with the same effect."""


def command(url, arguments):
    result = CliRunner().invoke(app, [*arguments, "--url", url, "--json"])
    assert result.exit_code in (0, 1), result.output
    if result.exception and not isinstance(result.exception, Rejected | SystemExit):
        raise result.exception
    return not result.exception


def connect(engine, url):
    if engine == "sqlite":
        return primacy.connect(url, autocommit=True)
    if engine == "postgresql":
        return psycopg.connect(url, autocommit=True, prepare_threshold=None)
    parts = urlsplit(url)
    login = {"user": parts.username, "password": unquote(parts.password)}
    return pymysql.connect(
        host=parts.hostname, port=parts.port, database=parts.path[1:], autocommit=True, **login
    )


def check(comparison, seeds):
    engine = comparison.engine
    kinds = [each for each in SCENARIOS if engine[0] in each[1]]
    outcomes = defaultdict(Counter)
    faults = []
    for seed in seeds:
        area, _, write = kinds[seed % len(kinds)]
        write(script := Script(engine, seed))
        try:
            comparison.play(script, rows())
        except Difference as difference:
            comparison.log.append(f"=> {difference}")
            faults.append("\n".join([f"-- seed {seed}", *comparison.log]))
        comparison.clean_up(script.cleanup)
        print(f"-- seed {seed}", *comparison.log, sep="\n", flush=True)  # noqa: T201 - for `-s`.
        outcomes[area] += comparison.outcomes
    if faults:
        pytest.fail("\n\n".join(faults), pytrace=False)
    return outcomes


def assert_mostly_accepted(outcomes):
    """Refusing every statement would never be wrong."""
    shares = {area: each["accepted"] / each.total() for area, each in outcomes.items()}
    total = sum(outcomes.values(), Counter())
    print(dict(total), shares)  # noqa: T201 - for `-s`.
    assert total["accepted"] / total.total() >= ACCEPTED_MIN, total
    assert min(shares.values()) >= ACCEPTED_IN_EACH_AREA_MIN, shares
