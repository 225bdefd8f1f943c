"""Retry delays after very many failures."""

from primacy.cluster.backoff import RETRY_AFTER_MAX_S, ActionBackoff
from primacy.cluster.policy import BACK_OFF_MAX_S, back_off_s


def test_delays_stay_at_their_limits():
    assert ActionBackoff(5000).again("full", 0) == ActionBackoff(5001, RETRY_AFTER_MAX_S, "full")
    assert back_off_s(5000, free_count=3) == BACK_OFF_MAX_S
