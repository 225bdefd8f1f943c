"""Recorded random choices, their files and the simulation setup that they restrict."""

import random

import msgspec
import pytest

from primacy.errors import Rejected
from primacy.sim.core.choices import (
    Choices,
    Chooser,
    Client,
    Draws,
    Luck,
    Mishaps,
    Strike,
    decoded,
    encoded,
)
from primacy.sim.settings import CLOCK_RATES, REGION_SEEDS, draw, misfortunes, narrowed

CHOICES = Choices(
    seed=7,
    duration_s=60.0,
    heal_at_s=45.0,
    nodes=("a", "b", "c"),
    clients=(Client(name="writer-1", start_s=0.25),),
    strikes=(
        Strike(number=0, at_s=1.5, fault="isolate", node="a", draws=(0.1, 0.2)),
        Strike(number=3, at_s=2.5, fault="crash-host"),
    ),
    mishaps=(Mishaps(kind="loss", numbers=(3, 14)),),
)


def drawn_by(rng: random.Random) -> list[object]:
    order = [1, 2, 3, 4]
    rng.shuffle(order)
    return [
        rng.random(),
        rng.choice("abc"),
        rng.randrange(10),
        rng.expovariate(1.0),
        rng.choices(["x", "y"], [1, 3])[0],
        order,
    ]


def test_replayed_draws_match_for_every_draw_method() -> None:
    first = Draws("stream")
    seen = drawn_by(first)
    again = Draws("another stream", first.drawn)
    assert drawn_by(again) == seen
    assert again.drawn == first.drawn


def test_stream_continues_after_replayed_draws() -> None:
    rng = Draws("stream", (0.5,))
    assert rng.random() == 0.5
    assert rng.random() == Draws("stream").random()


def test_only_recorded_faults_are_replayed() -> None:
    chooser = Chooser(7, CHOICES)
    seen = [chooser.next_strike(0.0, 1.0, lambda lot: "unused") for _ in range(3)]
    assert [each and (each.number, each.at_s, each.fault, each.node) for each in seen] == [
        (0, 1.5, "isolate", "a"),
        (3, 2.5, "crash-host", None),
        None,
    ]
    assert seen[0] is not None
    assert seen[0].rng.random() == 0.1


def test_fault_keeps_its_stream_when_earlier_faults_are_removed() -> None:
    def named(lot: random.Random) -> str:
        return lot.choice(["isolate", "crash-host"])

    drawn = Chooser(7)
    whole = [drawn.next_strike(0.0, 1.0, named) for _ in range(4)]
    third = whole[3]
    assert third is not None
    alone = msgspec.structs.replace(CHOICES, strikes=(third.record,))
    told = Chooser(7, alone).next_strike(0.0, 1.0, named)
    assert told is not None
    assert told.rng.random() == third.rng.random()


def test_mishaps_are_recorded_and_replayed_regardless_of_rate() -> None:
    drawn, rng = Luck(), random.Random(1)
    seen = [drawn.strikes("loss", rng, 0.3) for _ in range(50)]
    assert 5 < sum(seen) < 25
    assert drawn.record == (
        Mishaps(kind="loss", numbers=tuple(n for n, is_so in enumerate(seen, 1) if is_so)),
    )
    told, other = Luck(drawn.record), random.Random(2)
    assert [told.strikes("loss", other, 0.3) for _ in range(50)] == seen
    assert told.record == drawn.record
    assert not any(told.strikes("stall", other, 0.9) for _ in range(50))


def test_replay_still_consumes_random_stream() -> None:
    told, rng = Luck(()), random.Random(1)
    told.strikes("loss", rng, 0.5)
    reference = random.Random(1)
    reference.random()
    assert rng.random() == reference.random()


def test_unlisted_client_does_not_start() -> None:
    chooser = Chooser(7, CHOICES)
    assert chooser.start_of("writer-1", 9.0) == 0.25
    assert chooser.start_of("writer-2", 9.0) is None
    assert chooser.clients == [Client(name="writer-1", start_s=0.25)]


def test_choices_file_round_trips() -> None:
    assert decoded(encoded(CHOICES), "file") == CHOICES


REFUSED = {
    "no JSON": (b"{", "file is not a choices file"),
    "a field that nobody knows": (b'{"seed": 1, "sed": 2}', "file is not a choices file"),
    "a missing field": (b'{"seed": 1}', "duration_s"),
    "a negative time": (
        encoded(msgspec.structs.replace(CHOICES, clients=(Client(name="x", start_s=-1.0),))),
        "negative",
    ),
    "a draw of 1": (
        encoded(
            msgspec.structs.replace(
                CHOICES, strikes=(Strike(number=0, at_s=1.0, fault="isolate", draws=(1.0,)),)
            )
        ),
        "draw",
    ),
    "strikes out of order": (
        encoded(msgspec.structs.replace(CHOICES, strikes=CHOICES.strikes[::-1])),
        "sorted by time",
    ),
}


@pytest.mark.parametrize(("data", "said"), REFUSED.values(), ids=REFUSED)
def test_a_file_that_is_wrong_is_refused_with_its_reason(data: bytes, said: str) -> None:
    with pytest.raises(Rejected, match=said):
        decoded(data, "file")


def test_a_setup_is_narrowed_to_the_nodes_that_are_named() -> None:
    setup = next(each for each in map(draw, range(100)) if len(each.data_nodes) == 5)
    small = narrowed(setup, msgspec.structs.replace(CHOICES, nodes=("b", "d", "e")))
    assert small.nodes == small.data_nodes == small.policy.data_nodes == ("b", "d", "e")
    assert small.clock_rates == tuple(setup.clock_rates[place] for place in (1, 3, 4))


def test_quiet_settings_revert_to_defaults() -> None:
    setup = next(each for each in map(draw, range(100)) if each.network.loss and each.network.spike)
    assert {"network.loss", "network.spike", CLOCK_RATES} <= set(misfortunes(setup))
    quiet = msgspec.structs.replace(CHOICES, nodes=setup.nodes, quiet=("network.loss", CLOCK_RATES))
    small = narrowed(setup, quiet)
    assert small.network.loss == 0.0
    assert small.network.spike == setup.network.spike
    assert set(small.clock_rates) == {1.0}


@pytest.mark.parametrize("change", [{"nodes": ("a", "z")}, {"quiet": ("network.joy",)}])
def test_choices_of_another_seed_are_refused(change: dict[str, tuple[str, ...]]) -> None:
    with pytest.raises(Rejected, match="another seed"):
        narrowed(draw(7), msgspec.structs.replace(CHOICES, **change))


def test_unknown_client_is_rejected() -> None:
    with pytest.raises(Rejected, match="writer-1"):
        Chooser(7, CHOICES).check_clients(["numbers"])


def test_narrowed_policy_does_not_name_removed_nodes() -> None:
    for seed in [*range(100), *REGION_SEEDS[:20]]:
        policy = narrowed(draw(seed, "sqlite"), CHOICES).policy
        named = {*policy.upstreams, *policy.upstreams.values(), *policy.ack_sites}
        named |= policy.preferred | policy.never_promote | policy.passive | policy.delayed
        assert named <= set(CHOICES.nodes)
