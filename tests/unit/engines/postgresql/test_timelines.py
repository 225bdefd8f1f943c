"""Timeline histories: parsing, positions and forks."""

from hypothesis import given, settings
from hypothesis import strategies as st

from primacy.engines.postgresql.timelines import History, format_lsn, parse_lsn, segment_name
from primacy.model import ORIGIN, Position

FIRST = History.parse(1, "")


def promoted(history, epoch, lsn):
    timeline = history.next_timeline(epoch)
    return History((*history.starts, (timeline, lsn)), {**history.epochs, timeline: epoch})


@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(1, 2_000_000), st.integers(1, 2**40)), max_size=6))
def test_a_history_and_its_ancestors_survive_their_file_format(steps):
    histories, epoch, lsn = [FIRST], 0, 0
    for more_epochs, more_bytes in steps:
        epoch, lsn = epoch + more_epochs, lsn + more_bytes
        assert parse_lsn(format_lsn(lsn)) == lsn
        histories.append(promoted(histories[-1], epoch, lsn))
    for each in histories:
        assert History.parse(each.timeline, histories[-1].file_text(each.timeline)) == each


def test_a_position_has_the_epoch_of_its_last_record():
    history = promoted(promoted(FIRST, 1, 100), 4, 200)
    assert history.timeline == 5
    assert [history.position(end) for end in (100, 200, 201)] == [
        ORIGIN,
        Position(1, 200),
        Position(4, 201),
    ]


def test_a_log_forks_only_if_it_goes_beyond_the_shared_history():
    old = promoted(FIRST, 1, 100)
    new, abandoned = promoted(old, 3, 200), promoted(old, 2, 150)
    assert old.fork_from(new, 200) is None
    assert old.fork_from(new, 208) == 200
    assert abandoned.fork_from(new, 160) == 150
    assert promoted(old, 3 + 256, 200).fork_from(new, 208) == 200


def test_segment_names_depend_on_the_segment_size():
    assert segment_name(10, parse_lsn("1/2F00028"), 16 << 20) == "0000000A0000000100000002"
    assert segment_name(10, parse_lsn("1/2F00028"), 1 << 20) == "0000000A000000010000002F"


def test_imported_data_continues_its_numbering_and_later_epochs_get_distinct_timelines():
    first = promoted(History(((1, 0), (4, 50)), {}), 1, 100)
    assert first.timeline == 5
    assert [first.next_timeline(epoch) for epoch in (2, 3, 4)] == [6, 7, 8]


def test_a_cluster_of_release_0_2_keeps_its_numbering():
    history = History(((1, 0), (4, 50), (258, 100)), {258: 1})
    assert history.next_timeline(3) % 256 == 4


def test_wal_on_a_foreign_timeline_does_not_advance_the_position():
    own = promoted(FIRST, 1, 100)
    foreign = History((*own.starts, (3, 500)), own.epochs)
    assert foreign.position(900) == own.position(500)
