"""The record of a crash outlives the agent, but not the copy of the data that it describes."""

import pytest

from primacy.engines.layout import Layout
from primacy.engines.mariadb.recovery.crash_record import NOTE_NAME, Crash, CrashRecord
from primacy.engines.mariadb.recovery.truncation import CutLimit
from primacy.engines.node_state import NodeStateFile
from primacy.engines.seals import Seals
from primacy.model import ORIGIN

CRASH = Crash(incarnation="one", cut_limits=frozenset({CutLimit("0-1-7", "binlog.000002", 400)}))


@pytest.fixture
def layout(tmp_path):
    layout = Layout(tmp_path)
    layout.data.mkdir()
    return layout


def new_agents_record(layout, incarnation="one"):
    seals = Seals(NodeStateFile(layout.notes))
    seals.bind(incarnation, current_position=ORIGIN)
    return CrashRecord(layout, seals)


def test_a_crash_is_remembered_until_it_is_removed(layout):
    new_agents_record(layout).save(CRASH)
    assert new_agents_record(layout).crash == CRASH
    new_agents_record(layout).remove()
    assert new_agents_record(layout).crash is None


def test_a_new_copy_has_not_crashed(layout):
    new_agents_record(layout).save(CRASH)
    assert new_agents_record(layout, "two").crash is None


def test_the_xa_marker_of_an_earlier_release_is_taken_over(layout):
    marker = layout.data / "primacy-xa-recovery"
    marker.write_text("binlog.000003")
    record = new_agents_record(layout)
    record.save(record.crash)
    assert not marker.exists()
    assert new_agents_record(layout).crash == Crash(incarnation="one", xa_from="binlog.000003")


def test_an_unreadable_record_counts_as_a_crash_with_damage(layout):
    new_agents_record(layout).save(CRASH)
    path = layout.notes / NOTE_NAME
    path.write_bytes(path.read_bytes().replace(b"400", b"401"))
    crash = new_agents_record(layout).crash
    assert not crash.is_checked
    assert "cannot be read" in crash.finding
