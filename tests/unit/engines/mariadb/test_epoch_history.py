"""The epoch history survives whatever happens to its table."""

from dataclasses import replace

import msgspec
import pytest
from tests.unit.engines.mariadb.server_status import status

from primacy.engines.mariadb.diverged import branch_of
from primacy.engines.mariadb.epoch_history import EpochHistory
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.node_state import NodeStateFile

FIRST, SECOND, THIRD = EpochRow(1, "a", 1), EpochRow(2, "b", 20), EpochRow(3, "a", 40)


class Node:
    def __init__(self, folder):
        self.folder, self.notes = folder, NodeStateFile(folder)
        self.restart()

    def restart(self):
        self.history = EpochHistory(self.folder, self.notes, lambda: False)

    def note(self, **changes):
        self.notes.save(msgspec.structs.replace(self.notes.notes, **changes))

    def read(self, end, *rows, may_shrink=False):
        reading = status("Yes", in_effect=True, switch=True)
        reading = replace(reading, logged_text=f"0-1-{end}", replicated_text="", epochs=rows)
        return self.history.update(reading, may_shrink=may_shrink)


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path)
    node.note(sealed_epoch=2, row=branch_of(SECOND))
    assert node.read(30, FIRST, SECOND) == (FIRST, SECOND)
    return node


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "table",
    [(), (FIRST,), (EpochRow(1, "x", 7), EpochRow(2, "y", 25)), (FIRST, EpochRow(40, "y", 25))],
)
def test_emptied_or_overwritten_table_changes_nothing(node, table, restarts):
    if restarts:
        node.restart()
    assert node.read(30, *table) == (FIRST, SECOND)


def test_row_counts_once_its_epoch_is_sealed_and_it_is_in_the_log(node):
    assert node.read(50, FIRST, SECOND, THIRD) == (FIRST, SECOND)
    node.note(sealed_epoch=3)
    assert node.read(39, THIRD) == (FIRST, SECOND)
    assert node.read(50, THIRD) == (FIRST, SECOND, THIRD)


def test_truncated_row_is_forgotten_only_by_a_reliable_reading(node):
    assert node.read(10) == (FIRST,)
    assert node.read(30) == (FIRST, SECOND)
    node.read(10, may_shrink=True)
    assert node.read(30) == (FIRST,)


def test_new_data_has_its_own_history(node):
    node.notes.bind("another")
    assert node.read(50, FIRST, THIRD) == (FIRST, THIRD)


def test_node_of_an_earlier_release_has_no_file(node):
    (node.folder / "epochs.json").unlink()
    node.restart()
    assert node.read(30, FIRST) == (FIRST, SECOND)
