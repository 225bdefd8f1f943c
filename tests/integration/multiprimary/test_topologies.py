"""Three real sites converge after conflicting writes, a network cut and a failover."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.integration.multiprimary.sites import (
    command,
    isolate,
    links,
    relayed,
    rows,
    verify,
    wait_for,
    write,
)

from primacy.local.group import local_group

pytestmark = pytest.mark.integration

INTO_SITE3 = {
    "mesh": {"site1": "running", "site2": "running"},
    "ring": {"site1": "standby", "site2": "running"},
    "star": {"site1": "running", "site2": "standby"},
}


def visit(site, name):
    write(site, "UPDATE page SET hits = hits + 1, visitor = ?", name)
    write(site, "INSERT INTO visit(site) VALUES (?)", name)


def keep_visiting(site, name, stop):
    count = 0
    while not stop.wait(0.1):
        visit(site, name)
        count += 1
    return count


def fail_over_under_load(sites, victim, network):
    """Return the number of visits that were made meanwhile."""
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        writers = [threads.submit(keep_visiting, site, name, stop) for name, site in sites.items()]
        try:
            network.heal()
            assert victim.kill() != victim.primary
            wait_for(
                lambda: links(sites["site3"])["site2"] in ("running", "standby"), expected=True
            )
        finally:
            stop.set()
    return sum(each.result() for each in writers)


@pytest.mark.parametrize(
    ("topology", "fails_over_alone"),
    [("ring", False), ("mesh", True), ("star", True)],
)
@pytest.mark.soak
def test_sites_converge_after_a_partition_and_a_failover(topology, fails_over_alone):
    settings = {"cluster": {"lease_ttl_s": 6}}
    parameters = {"topology": topology}
    with (
        local_group("sites", 3, parameters=parameters, tls=True, settings=settings) as group,
        relayed(group.members) as network,
    ):
        one, two, three = (sites := group.members).values()
        write(one, "CREATE TABLE page(url TEXT PRIMARY KEY, hits INTEGER, visitor TEXT)")
        write(two, "CREATE TABLE visit(id INTEGER PRIMARY KEY, site TEXT)")
        command(one, "conflicts", "rule", "page.hits", "counter")
        write(one, "INSERT INTO page VALUES ('/', 0, NULL)")
        verify(three)

        isolate(network, sites, "site2")
        for name, site in sites.items():
            visit(site, name)
        if fails_over_alone:
            assert two.kill() != two.primary
        for site in (one, three):  # A ring has to go around site2.
            wait_for(lambda site=site: rows(site, "SELECT hits FROM page"), [(2,)])
        assert rows(two, "SELECT site FROM visit") == [("site2",)]
        wait_for(lambda: links(two)["site1"], "unreachable")
        assert rows(three, "SELECT site FROM visit ORDER BY 1") == [("site1",), ("site3",)]

        visits = 3 + fail_over_under_load(sites, one, network)

        assert verify(two)["sites"].keys() == sites.keys()
        query = "SELECT hits, visitor, id, site FROM page, visit ORDER BY id"
        first, *others = [rows(site, query) for site in sites.values()]
        assert others == [first, first]
        assert (first[0][0], len(first)) == (visits, visits)
        wait_for(lambda: links(three), INTO_SITE3[topology])
        wait_for(lambda: bool(command(two, "link", "status")["recent_conflicts"]), expected=True)
        command(two, "durability", "set", "--acks", "0", code=2)
