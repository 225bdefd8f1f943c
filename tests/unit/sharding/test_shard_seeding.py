"""Starting a cluster from the file of a SQLite shard."""

from contextlib import closing

import apsw

from primacy.engines.sqlite.storage import schema
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.importing import import_file
from primacy.sqlwire.shards import PREPARED_TABLE


def test_a_prepared_transaction_is_left_out_with_a_warning(tmp_path):
    source, target = tmp_path / "shard.db", tmp_path / "copy.db"
    with closing(apsw.Connection(str(source))) as shard:
        shard.execute(f"CREATE TABLE {schema.LOCAL} (id)")
        shard.execute(f"CREATE TABLE {PREPARED_TABLE} AS SELECT 'a:s1' AS id, x'90' AS changes")
    [warning] = import_file(source, target, StorageSettings(), lambda _: None)
    assert "a:s1" in warning
    with closing(apsw.Connection(str(target))) as copy:
        assert copy.execute(f"SELECT count(*) FROM {PREPARED_TABLE}").get == 0
