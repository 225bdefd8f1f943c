"""Adds up the answers of the shards to a write."""

from primacy.sharding.query.api import Result


def total(results: list[Result]) -> Result:
    """Join the rows and add the row counts. The last result gives the columns and `lastrowid`.

    A row count of -1, which means unknown, counts as 0.
    """
    rows = [row for each in results for row in each.rows]
    count = sum(max(each.rowcount, 0) for each in results)
    return (
        Result(results[-1].description, rows, count, results[-1].lastrowid)
        if results
        else Result(rowcount=0)
    )
