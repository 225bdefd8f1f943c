"""Each login is found that a source refuses and the default rules would admit."""

import random
from ipaddress import ip_network

import pytest

from primacy.engines.postgresql.source_access import is_stricter, newly_admitted


def rule(address, method="md5", kind="host"):
    if "/" not in address:
        return [kind, address, "", method]
    network = ip_network(address)
    return [kind, str(network[0]), str(network.netmask), method]


@pytest.mark.parametrize(
    ("rules", "clients", "is_new"),
    [
        ([], "127.0.0.1", True),
        ([rule("::1/128"), rule("samehost")], "127.0.0.1", False),
        ([rule("10.1.2.3/32")], "127.0.0.1", True),
        ([rule("10.0.0.0/8"), rule("samenet")], "0.0.0.0/0", True),
        ([rule("::/0", "reject"), rule("10.0.0.0/8")], "10.1.0.0/16", False),
        ([rule("all", "reject", "hostnossl"), rule("all", kind="hostssl")], "0.0.0.0/0", False),
        ([rule("all", "reject", "hostssl"), rule("all", kind="hostssl")], "0.0.0.0/0", True),
        ([rule("kiosk.example", "reject"), rule("all")], "10.0.0.0/8", True),
        ([rule("all", "cert", "hostssl")], "10.0.0.0/8", True),
    ],
)
def test_first_matching_rule_decides(rules, clients, is_new):
    assert newly_admitted([("web", "shop", rules)], [clients]) == ["web"] * is_new


@pytest.mark.parametrize("seed", range(40))
def test_networks_are_judged_like_their_single_addresses(seed):
    rng, clients = random.Random(seed), ip_network("10.0.0.0/28")
    rules = [
        (rng.choice(list(clients.subnets(rng.randint(1, 3)))), method)
        for method in rng.choices(["md5", "reject"], [6, 1], k=8)
    ]
    first = [next((how for where, how in rules if each in where), "reject") for each in clients]
    logins = [("web", "shop", [rule(str(where), how) for where, how in rules])]
    assert bool(newly_admitted(logins, [str(clients)])) == ("reject" in first)


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        ("# host all all all reject", False),
        ("local all all peer", False),
        ("host replication all all reject", False),
        ("host secret web 10.0.0.0 255.0.0.0 reject", False),
        ("host secret web all reject  # why", True),
        ("hostssl all all samehost md5 clientcert=verify-ca\nhostnossl all all all reject", True),
        ("host secret, other web all reject", True),
        ("include more.conf", True),
    ],
)
def test_file_is_stricter_if_any_role_may_be_refused(first, expected):
    text = f"{first}\nhost\tall  all \\\n 127.0.0.1/32   scram-sha-256\n"
    assert is_stricter(text, ["127.0.0.1"]) == expected
    assert is_stricter(text, ["0.0.0.0/0"])
    assert is_stricter(text.replace("all  all", "shop web"), ["127.0.0.1"])
