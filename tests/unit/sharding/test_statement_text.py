"""The size and the end of the statements that are sent to shards."""

import pytest

from primacy.sharding.moves.copier import _chunks
from primacy.sharding.query.writes.cells import batches
from primacy.sharding.sessions.mysql import without_terminator


def test_batches_are_measured_in_bytes():
    rows = [["\N{GRINNING FACE}" * 600_000]] * 3
    assert list(map(len, batches(rows, {}))) == [1, 1, 1]
    assert list(map(len, _chunks(rows))) == [1, 1, 1]


@pytest.mark.parametrize(
    ("statement", "end"),
    [
        ("DELETE FROM t /**/ WHERE id = 1", " /* one */;"),
        ("SELECT /*Merge #1*/ 1", "; /*More*/"),
        ("SELECT ';' /*M! , 2 */ /*! , 3 */", "; -- end"),
    ],
)
def test_only_the_terminator_and_its_comments_are_removed(statement, end):
    assert without_terminator(statement + end) == statement
