"""When the leadership moves away from a cut or lossy link or a slow disk, and when it stays."""

from tests.unit.consensus.raft_steps import TIMING, B, C, leader, sent

from primacy.consensus.machine import LinksLossy, Tick
from primacy.consensus.raft.bridging import Bridging
from primacy.consensus.raft.disk_lag import DiskLag
from primacy.consensus.raft.messages import TimeoutNow
from primacy.consensus.raft.node import State
from primacy.runtime.member.packet_loss import LossWindow


def test_follower_offers_once_after_the_search_could_reach_the_leader():
    follower = Bridging(TIMING)
    follower.on_search(C, 10.0)
    assert [follower.should_offer(B, at_s) for at_s in (10.5, 11.5, 12.5)] == [False, True, False]


def test_no_offer_follows_an_old_search_or_that_of_the_new_leader():
    for leading, at_s in ((B, 30.0), (C, 12.0)):
        follower = Bridging(TIMING)
        follower.on_search(C, 10.0)
        assert not follower.should_offer(leading, at_s)


def test_leader_stays_if_it_hears_every_voter_or_its_search():
    bridging = Bridging(TIMING)
    assert not bridging.should_accept({C: 9.0}, 10.0)
    bridging.on_search(C, 99.0)  # As after a restart.
    assert not bridging.should_accept({C: 9.0}, 100.0)


def test_leader_pauses_between_transfers():
    bridging = Bridging(TIMING)
    assert [bridging.should_accept({C: 0.0}, at_s) for at_s in (10, 60, 70)] == [True, False, True]


def test_leader_stays_if_only_one_link_is_lossy():
    raft = leader()
    raft.step(5.0, LinksLossy(frozenset({B})))
    assert raft.state is State.LEADER


def test_leader_with_only_lossy_links_leaves_and_lets_the_others_campaign_first():
    raft = leader()
    effects = raft.step(5.0, LinksLossy(frozenset({B, C})))
    assert [type(each) for each in sent(effects)] == [TimeoutNow]
    raft.step(5.0 + 2 * TIMING.election_timeout_max_s, Tick())
    assert raft.state is State.FOLLOWER
    raft.step(5.0 + 3 * TIMING.election_timeout_max_s, Tick())
    assert raft.state is State.PRE_CANDIDATE


def test_link_is_lossy_only_while_it_loses_several_packets_and_a_large_share():
    def verdicts(*samples):
        window = LossWindow(samples=2)
        return [B in window.lossy_peers({B: counters}) for counters in samples]

    assert verdicts((0, 0), (4, 1), (8, 2), (12, 2)) == [False, False, True, False]
    assert verdicts((0, 0), (500, 9), (1000, 20)) == [False] * 3
    assert verdicts((900, 0), (5, 3)) == [False] * 2  # A new connection.


def lag_verdicts(*samples):
    lag = DiskLag(TIMING)
    return [lag.is_lasting(at_s, committed=ours, durable=own) for at_s, ours, own in samples]


def test_disk_lags_once_committed_entries_wait_for_its_second_late_sync():
    verdicts = lag_verdicts((0, 1, 0), (1, 2, 0), (2, 3, 1), (2.3, 3, 1), (2.5, 3, 1))
    assert verdicts == [False, False, False, False, True]


def test_disk_does_not_lag_after_single_stalls():
    assert not any(lag_verdicts((0, 1, 0), (5, 2, 1), (5.1, 3, 2), (9, 3, 3), (20, 3, 3)))


def test_disk_does_not_lag_if_the_others_are_as_slow():
    assert not any(lag_verdicts((0, 0, 0), (2, 1, 0), (2.1, 1, 1), (4, 2, 1), (4.1, 2, 2)))


def test_disk_does_not_lag_while_it_keeps_up_with_a_stream_of_writes():
    assert not any(lag_verdicts(*((index / 100, index + 1, index) for index in range(500))))
