"""Compares fixed timeouts with the agent's adaptive (phi accrual) failure detector.

All detectors see the same heartbeats from a peer that never fails. After each heartbeat the
experiment finds the silence at which the detector would suspect the peer. That is the detection
time if the peer crashed now, and a false alarm if the next heartbeat comes later.
"""

import random
from bisect import bisect_left
from collections.abc import Callable, Iterator
from statistics import fmean

import msgspec

from primacy.cluster.failure_detector import CERTAIN_PHI, STATUS_EVERY_S, Arrivals

FIXED_TIMEOUTS_S = (2.0, 5.0)
HEARTBEATS_PER_SEED = 3600

EXTRA_DELAYS_S: dict[str, Callable[[random.Random], float]] = {
    "steady": lambda draw: draw.expovariate(1 / 0.01),
    "jitter": lambda draw: draw.expovariate(1 / 0.4),
    "rare-pauses": lambda draw: draw.uniform(1.0, 3.0) if draw.random() < 0.005 else 0.0,
    "frequent-pauses": lambda draw: draw.uniform(1.0, 3.0) if draw.random() < 0.1 else 0.0,
}
"""What each scenario adds to the one-second interval between heartbeats."""


class DetectorRow(msgspec.Struct, frozen=True):
    detector: str
    scenario: str
    false_alarms_per_hour: float
    time_to_detect_s: float


def compare_detectors(seeds: int) -> Iterator[DetectorRow]:
    for scenario, extra_s in EXTRA_DELAYS_S.items():
        gaps_s = [
            STATUS_EVERY_S + extra_s(draw)
            for draw in map(random.Random, range(seeds))
            for _ in range(HEARTBEATS_PER_SEED)
        ]
        detectors = {f"fixed {each:g} s": [each] * len(gaps_s) for each in FIXED_TIMEOUTS_S}
        detectors["adaptive"] = list(_adaptive_timeouts_s(gaps_s))
        for name, timeouts_s in detectors.items():
            alarms = sum(gap > timeout for gap, timeout in zip(gaps_s, timeouts_s, strict=True))
            per_hour = 3600 * alarms / sum(gaps_s)
            yield DetectorRow(name, scenario, round(per_hour, 1), round(fmean(timeouts_s), 2))


def _adaptive_timeouts_s(gaps_s: list[float]) -> Iterator[float]:
    """Yield before each gap the silence at which the detector would suspect the peer.

    That is found by a binary search over the first minute, in steps of 10 ms.
    """
    arrivals = Arrivals(0.0)
    silences_s = [step / 100 for step in range(6000)]
    for gap_s in gaps_s:
        yield silences_s[bisect_left(silences_s, CERTAIN_PHI, key=arrivals.phi)]
        arrivals.hear(arrivals.heard_at_s + gap_s)
