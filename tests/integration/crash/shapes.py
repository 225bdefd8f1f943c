"""The shapes of clusters on which the crash test runs."""

from dataclasses import dataclass, field

from primacy.local.options import Settings, merged

WITNESS = {"database": False}
DEGRADE = {"on_timeout": "degrade", "timeout_s": 3.0}


@dataclass(frozen=True)
class Shape:
    count: int = 3
    nodes: Settings = field(default_factory=dict)
    durability: Settings = field(default_factory=dict)
    cluster: Settings = field(default_factory=dict)
    has_etcd: bool = False
    """Each host then also has a member of etcd, which is the cluster's store."""

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(f"n{number}" for number in range(1, self.count + 1))

    def settings(self, engine: str) -> Settings:
        """MariaDB cannot wait for more than one replica."""
        limit = {"durability": {"acks": 1}} if engine == "mariadb" else {}
        own = {"nodes": self.nodes, "durability": self.durability, "cluster": self.cluster}
        return merged(own, limit)


EAST, WEST = {"site": "east"}, {"site": "west"}
SHAPES = {
    "three": Shape(),
    "pair": Shape(nodes={"n3": WITNESS}),
    "pair-degrade": Shape(nodes={"n3": WITNESS}, durability=DEGRADE),
    "five": Shape(5, durability={"acks": 2}),
    "cascade": Shape(5, {"n4": {"upstream": "n3"}, "n5": {"purpose": "delayed", "delay_s": 5}}),
    "regions": Shape(
        5,
        {"n1": EAST, "n2": EAST, "n3": WEST, "n4": WEST, "n5": {"site": "far", **WITNESS}},
        {"ack_from": "other-site"},
    ),
    "etcd": Shape(has_etcd=True),
    "disaster": Shape(4, {"n4": {"site": "far", "voter": False}}, cluster={"dr_site": "far"}),
}
