"""Which links carry changes, and how sites are compared."""

from itertools import combinations

import pytest

from primacy.multiprimary.api import Fingerprint
from primacy.multiprimary.records import Link, SiteRecord
from primacy.multiprimary.topology import sources
from primacy.multiprimary.verify import compare

NAMES = "abcde"


def site(name, paused="", **fields):
    links = {n: Link(address="", id="", is_paused=n in paused) for n in NAMES if n != name}
    return SiteRecord(name=name, links=links, **fields)


def test_mesh_and_star():
    assert sources(site("b", paused="d"), ()) == ["a", "c", "e"]
    assert sources(site("b", topology="star", hub="c"), ["c"]) == ["c"]
    assert sources(site("c", topology="star", hub="c"), ()) == ["a", "b", "d", "e"]


@pytest.mark.parametrize("count", range(4))
def test_survivors_form_a_ring_and_every_dead_site_is_retried(count):
    for dead in combinations(NAMES, count):
        alive = [name for name in NAMES if name not in dead]
        chosen = [sources(site(name, topology="ring"), dead) for name in alive]

        assert [each[-1] for each in chosen] == alive[-1:] + alive[:-1]
        assert sorted(name for each in chosen for name in each[:-1]) == list(dead)


def test_comparison_names_changed_and_missing_tables():
    one = Fingerprint({1: 5}, {"same": (1, "x"), "changed": (1, "x")})
    other = Fingerprint({1: 5}, {"same": (1, "x"), "changed": (1, "y"), "extra": (0, "")})

    found = compare({"a": one, "b": one, "c": other})

    assert found.different == ["changed", "extra"]
    assert found.is_drained
    assert not compare({"a": one, "b": one._replace(positions={1: 4})}).is_drained
