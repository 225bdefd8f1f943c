"""A clone is told from its original, and a recreated container is not."""

import pytest

from primacy.runtime.machine import this_machine

CARD = "sys/class/net/eth0/"
ORIGINAL = {
    "etc/machine-id": "one",
    CARD + "device": "",
    CARD + "addr_assign_type": "0",
    CARD + "address": "52:54:00:00:00:01",
}
OTHER_CARD = {CARD + "address": "52:54:00:00:00:02"}
OTHER_HOST = OTHER_CARD | {"etc/machine-id": "two"}
SECOND_CARD = {name.replace("eth0", "eth1"): text for name, text in (ORIGINAL | OTHER_CARD).items()}
UUID = "sys/class/dmi/id/product_uuid"


@pytest.fixture
def machine(tmp_path_factory):
    def made_of(files, environment=()):
        root = tmp_path_factory.mktemp("root")
        for name, text in (ORIGINAL | files).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text + "\n")
        return this_machine(dict(environment), root)

    return made_of


@pytest.mark.parametrize(
    ("both", "change", "is_same"),
    [
        ({}, {}, True),
        ({}, {"etc/machine-id": "two"}, False),
        ({}, OTHER_CARD, False),
        ({UUID: "1"}, {UUID: "2"}, False),
        ({}, {UUID: "2"}, True),
        ({}, SECOND_CARD, True),
        ({CARD + "addr_assign_type": "1"}, OTHER_CARD, True),
        ({"proc/sys/kernel/osrelease": "6.6-microsoft-standard-WSL2"}, OTHER_CARD, True),
        ({".dockerenv": ""}, OTHER_HOST, True),
        ({"proc/self/mounts": "overlay / overlay rw 0 0"}, OTHER_HOST, True),
        ({}, {".dockerenv": ""}, False),
    ],
)
def test_machines_are_compared(machine, both, change, is_same):
    assert machine(both).may_be(machine(both | change)) == is_same


def test_pod_is_the_same_on_any_host_unless_it_is_named(machine):
    pod = {"KUBERNETES_SERVICE_HOST": "kubernetes"}
    assert machine({}, pod).may_be(machine(OTHER_HOST, pod))
    named = [machine({}, pod | {"PRIMACY_MACHINE_ID": each}) for each in ("live", "staging")]
    assert not named[0].may_be(named[1])
