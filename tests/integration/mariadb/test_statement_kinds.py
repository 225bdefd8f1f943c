"""A replica runs every kind of statement that its primary logs.

An applier skips some kinds without an error if it has any filter on tables.
"""

from tests.integration.mariadb import statement_cases as cases


async def test_replica_runs_every_statement(trio):
    await cases.test_replica_runs_every_statement(trio)
