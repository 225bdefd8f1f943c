"""A reader's cached schema must not make a valid query fail."""

from contextlib import closing

import apsw
import pytest

from primacy.engines.sqlite.server.readers import Reader
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.sqlwire.protocol import Run, Statement


@pytest.mark.parametrize(
    ("change", "query", "rows"),
    [
        ("ALTER TABLE t ADD c", "SELECT * FROM t ORDER BY 3", [(1, 2, None)]),
        ("ALTER TABLE t DROP b", "SELECT * FROM t UNION SELECT 1", [(1,)]),
    ],
)
def test_query_that_only_the_new_schema_allows(tmp_path, change, query, rows):
    run = Run(number=1, statements=[Statement(query, [()])])
    with closing(apsw.Connection(str(tmp_path / "db"))) as writer:
        writer.pragma("journal_mode", "wal")
        writer.execute("CREATE TABLE t (a, b); INSERT INTO t VALUES (1, 2)")
        reader = Reader(tmp_path / "db", StorageSettings())
        with closing(reader.connection):
            with pytest.raises(apsw.SQLError):
                reader.run(run)
            writer.execute(change)
            assert reader.run(run).rows == rows
