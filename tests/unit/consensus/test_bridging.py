"""When the leadership moves away from a cut or lossy link or a slow disk, and when it stays."""

import pytest
from tests.unit.consensus.raft_steps import TIMING, B, C, leader, sent

from primacy.consensus.machine import LinksLossy, Tick
from primacy.consensus.raft.bridging import Bridging
from primacy.consensus.raft.disk_lag import DiskLag
from primacy.consensus.raft.messages import TimeoutNow
from primacy.consensus.raft.node import State
from primacy.consensus.raft.timing import Timing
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


def leaves_at_ms(own_ms, others_ms, *, lease_s=3.0):
    """Return when a leader leaves, given how long each sync takes that begins at some moment."""
    lag = DiskLag(Timing.for_lease(lease_s))
    syncs, reached, last = {}, {"own": 0, "others": 0}, 0
    for now_ms in range(0, 30_000, 10):
        last += now_ms % 130 == 0
        for disk, duration_ms in (("own", own_ms), ("others", others_ms)):
            if disk in syncs and syncs[disk][0] <= now_ms:
                reached[disk] = syncs.pop(disk)[1]
            if disk not in syncs and reached[disk] < last:
                syncs[disk] = (now_ms + duration_ms(now_ms), last)
        indexes = {"last": last, "committed": reached["others"], "durable": reached["own"]}
        if lag.is_lasting(now_ms / 1000, **indexes):
            return now_ms
    return None


@pytest.mark.parametrize("others_ms", [10, 60])
@pytest.mark.parametrize("own_ms", [700, 1500])
def test_leader_leaves_during_its_second_late_sync(own_ms, others_ms):
    assert own_ms < leaves_at_ms(lambda _: own_ms, lambda _: others_ms) <= 2 * own_ms


def test_leader_stays_after_single_stalls():
    assert leaves_at_ms(lambda at_ms: 1000 if at_ms % 5000 < 200 else 10, lambda _: 10) is None


@pytest.mark.parametrize("lease_s", [3.0, 60.0])
@pytest.mark.parametrize(("own_ms", "others_ms"), [(10, 10), (350, 300), (550, 500), (850, 800)])
def test_leader_stays_if_the_others_are_about_as_slow(own_ms, others_ms, lease_s):
    assert leaves_at_ms(lambda _: own_ms, lambda _: others_ms, lease_s=lease_s) is None


def test_leader_stays_if_the_others_are_faster_but_too_slow_for_an_election():
    assert leaves_at_ms(lambda _: 1500, lambda _: 400) is None


def test_leader_stays_if_all_disks_become_slow_at_once():
    def slow_later(slow_ms):
        return lambda at_ms: 10 if at_ms < 5000 else slow_ms

    assert leaves_at_ms(slow_later(1200), slow_later(500)) is None
