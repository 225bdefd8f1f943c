"""Changes the backup settings of a cluster, fills it, and reads its problems."""

from unittest.mock import Mock

from msgspec.structs import replace
from tests.integration.backup.clusters import run, sql, status
from tests.unit.backup.given import contents

from primacy.backup.archive import Archive
from primacy.backup.pins import publish
from primacy.backup.uploading import Upload, upload_base
from primacy.clock import SystemClock
from primacy.operations.backup.access import open_archive


def fill(cluster):
    sql(
        cluster,
        "CREATE TABLE orders (id int PRIMARY KEY, note varchar(20))",
        "INSERT INTO orders VALUES (1, 'walnut'), (2, 'hazel')",
    )
    taken = run(cluster, "backup", "create")
    sql(cluster, "INSERT INTO orders VALUES (3, 'almond')")
    return taken


def change_backup(cluster, backup, old, new):
    """Change a value as a bad disk on the copied node would, under valid archive checksums."""
    archive: Archive = open_archive(cluster.config.backup, cluster.config.directory)
    [base] = [each for each in archive.catalog().bases if each.id == backup]
    data = contents(archive, base)
    assert old in data
    source = Mock(write_base=lambda out, *_: out.write(data.replace(old, new)))
    upload = Upload(id=base.id, node=base.node, scratch=None)
    changed = upload_base(archive, source, upload, SystemClock())
    publish(archive, replace(base, parts=changed.parts, shared={}))


def problems(cluster):
    return " ".join(status(cluster).get("problems", ["no answer"]))
