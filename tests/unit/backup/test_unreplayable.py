"""Log that the replicas could not apply is a gap in the archive."""

import time

import pytest
from tests.unit.backup.given import restored

from primacy.backup import retention
from primacy.backup.catalog import unreplayable_name
from primacy.backup.unreplayable import new_unreplayable
from primacy.errors import Corrupt
from primacy.model import Position
from primacy.replication.records import NodeStatus, Unapplied

SPAN = Unapplied(Position(1, 5), Position(1, 8))


def status(node, applied, unapplied=None):
    return NodeStatus(node=node, applied=Position(1, applied), unapplied=unapplied)


@pytest.mark.usefixtures("primary")
@pytest.mark.parametrize(
    ("other", "working", "is_gap"),
    [
        (status("c", 10, SPAN), "abc", True),
        (status("c", 4), "ab", True),
        (status("c", 4), "abc", False),
        (status("c", 10), "ab", False),
        (status("c", 10, Unapplied(Position(2, 11), Position(2, 12))), "ab", False),
    ],
)
def test_log_is_blamed_only_if_no_other_replica_applies_it(archive, other, working, is_gap):
    statuses = {"a": status("a", 10), "b": status("b", 10, SPAN), "c": other}
    assert new_unreplayable(archive.catalog(), statuses, {1: "a"}, working) == [SPAN] * is_gap


def test_range_ends_before_the_record_and_resumes_with_the_next_backup(archive, primary):
    archive.write(unreplayable_name(SPAN), [])
    catalog = archive.catalog()
    [first] = catalog.bases
    assert [each.last for each in catalog.ranges] == [SPAN.after]
    assert not catalog.reaches_end
    assert restored(archive, 5) == primary.log[:5]
    with pytest.raises(Corrupt, match="cannot be replayed"):
        restored(archive)
    assert restored(archive, base=first.id) == primary.log

    primary.backup()
    primary.write(2)
    catalog = archive.catalog()
    assert [(each.base.sequence, each.last.sequence) for each in catalog.ranges] == [
        (1, 5),
        (10, 12),
    ]
    assert (catalog.reaches_end, catalog.problems) == (True, [])
    assert restored(archive) == primary.log
    retention.prune(archive, catalog, primary.wall_s(), time.time())
    assert not archive.catalog().unreplayable
