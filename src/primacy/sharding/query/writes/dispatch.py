"""Sends a write to several shards and adds up their answers."""

from primacy.sharding.map.model import Table
from primacy.sharding.query.api import Request, Result
from primacy.sharding.query.context import Run


def write_all(run: Run, table: Table, requests: list[Request]) -> list[Result]:
    """Returns the results that count: for a reference table, only that of the first shard."""
    if table.scheme != "reference" or len(requests) == 1:
        return run.shards.write(requests)
    # Concurrent writers queue on the first shard, so they change every copy in the same order.
    first = [total(run.shards.write(requests[:1]))]
    total(run.shards.write(requests[1:]))
    return first


def total(results: list[Result]) -> Result:
    rows = [row for each in results for row in each.rows]
    count = sum(max(each.rowcount, 0) for each in results)
    return (
        Result(results[-1].description, rows, count, results[-1].lastrowid)
        if results
        else Result(rowcount=0)
    )
