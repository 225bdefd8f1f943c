"""Tells one machine from another, even if the other runs on a copy of its disks.

A cloned virtual machine often keeps `/etc/machine-id`. Its hypervisor gives it new hardware,
though: another UUID, which only root can read, and other addresses for its network cards.

A container has no identity that survives its recreation, so all containers count as one machine.
`PRIMACY_MACHINE_ID` replaces all of this with a name of the user's choice.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

MACHINE_VARIABLE = "PRIMACY_MACHINE_ID"
NAME_MAX = 200
CARDS_MAX = 16


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about a machine. An empty field is unknown."""

    name: str = ""
    uuid: str = ""
    cards: tuple[str, ...] = ()
    """The permanent addresses of its built-in network cards."""

    def may_be(self, other: Machine) -> bool:
        """Whether nothing that is known of both tells them apart. Cards may come and go."""
        pairs = ((self.name, other.name), (self.uuid, other.uuid))
        if any(own and others and own != others for own, others in pairs):
            return False
        return not (self.cards and other.cards) or not set(self.cards).isdisjoint(other.cards)


def this_machine(environment: Mapping[str, str], root: Path = Path("/")) -> Machine:
    if name := environment.get(MACHINE_VARIABLE):
        return Machine(name=ascii(name[:NAME_MAX]))
    if "KUBERNETES_SERVICE_HOST" in environment or _is_container(root):
        return Machine(name="container")
    return Machine(
        name=_text(root / "etc/machine-id")[:NAME_MAX],
        uuid=_text(root / "sys/class/dmi/id/product_uuid")[:NAME_MAX],
        cards=tuple(sorted(_cards(root))[:CARDS_MAX]),
    )


def _is_container(root: Path) -> bool:
    is_marked = any((root / each).exists() for each in (".dockerenv", "run/.containerenv"))
    return is_marked or " / overlay " in _text(root / "proc/self/mounts")


def _cards(root: Path) -> Iterator[str]:
    """Leave out virtual interfaces, docks, and addresses that are random or were set by hand."""
    if "microsoft" in _text(root / "proc/sys/kernel/osrelease").lower():
        return  # WSL has a new card after each start.
    for device in root.glob("sys/class/net/*/device"):
        is_permanent = _text(device.with_name("addr_assign_type")) == "0"
        if is_permanent and "/usb" not in str(device.resolve()):
            yield _text(device.with_name("address"))


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
