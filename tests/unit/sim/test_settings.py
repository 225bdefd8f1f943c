"""The settings that each seed draws.

They are pinned for MariaDB, so that recorded seeds keep reproducing the same runs. Both engines
draw the same settings, except for features that only one has.
"""

import random
from typing import get_args
from zlib import crc32

import pytest

from primacy.replication.pull.acks import AckOn
from primacy.sim.settings import (
    LATE_EVERY,
    LATE_MOMENTS,
    REQUESTS_EVERY,
    REQUESTS_PLACE,
    SERVER_PLACE,
    SPECIAL_EVERY,
    Setup,
    draw,
)

DRAWN = {1: 834577419, 2: 2433173768, 7: 122286462, 65: 804532043, 195: 571520217, 1718: 4273546710}
"""The checksum of the drawn settings for each seed."""


def checksum(setup: Setup) -> int:
    policy = setup.policy
    drawn = (
        setup.nodes,
        setup.data_nodes,
        (policy.acks, policy.on_timeout, policy.timeout_s, policy.degrade_failover),
        (policy.lease_ttl_s, sorted(policy.never_promote), sorted(policy.preferred)),
        (setup.limits.trailing_entries, setup.member_limits.snapshot_entries),
        (setup.network.delay_s, setup.network.spike, setup.network.loss, setup.network.repeat),
        (setup.disk.fsync_s, setup.disk.stall),
        [round(rate, 9) for rate in setup.clock_rates],
        setup.faults,
        (setup.fault_every_s, setup.wall_rate, setup.write_every_s, setup.store_patience_s),
    )
    return crc32(repr(drawn).encode())


@pytest.mark.parametrize("seed", DRAWN)
def test_settings_of_seed_are_stable(seed: int) -> None:
    random.seed(0)  # The global generator must have no effect.
    draw(seed, "sqlite")
    assert checksum(draw(seed)) == DRAWN[seed]


def test_seed_draws_same_shared_settings_for_both_engines() -> None:
    drawn = [(draw(seed), draw(seed, "sqlite")) for seed in range(60)]
    for plain, other in drawn:
        assert (other.engine, plain.engine, plain.ack_on) == ("sqlite", "mariadb", "received")
        assert (plain.network, plain.nodes) == (other.network, other.nodes)
        is_of_a_server = plain.seed % SPECIAL_EVERY == SERVER_PLACE
        assert is_of_a_server or plain.faults == other.faults
        assert 0 <= other.policy.acks < len(other.data_nodes)
    assert any(other.policy.acks > plain.policy.acks for plain, other in drawn)
    assert {other.ack_on for _, other in drawn} == set(get_args(AckOn))


def test_late_moments_and_operator_requests_have_their_own_seeds() -> None:
    late = [draw(seed) for seed in range(0, 5 * LATE_EVERY, LATE_EVERY)]
    assert [setup.faults for setup in late] == [((name, 1.0),) for name, _ in LATE_MOMENTS]
    assert all(setup.follow_s > 0.0 for setup in late)
    asked = {seed for seed in range(1000) if draw(seed).faults == (("operator", 1.0),)}
    assert asked == set(range(REQUESTS_PLACE, 1000, REQUESTS_EVERY))
    assert not asked & {seed for seed in range(1000) if draw(seed).follow_s}
