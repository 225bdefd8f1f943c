"""Which stored code a statement can reach through the objects that it names. No I/O.

A *node* is one use of an object: a byte for the way, such as a call or an insert, followed by the
name. A *trait* is something that code may do to a session. An insert can fire a trigger that calls
a function, so `build_graph` passes each trait back along such chains, breadth first. A statement's
traits then take only a look-up of its nodes.

A node with the name `ANY` stands for a computed name, and gets the traits of all nodes of its way.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field

from primacy.routing.moving.postgresql.traits import (
    ANY,
    ENDING_KINDS,
    OPERATOR,
    UNKNOWN_CODE,
    Findings,
    Kind,
    Trait,
)

LOGIN = b"l"
"""The node for the event triggers that a login fires."""

_NAMING_KINDS = (Kind.SETS, Kind.DEFINES, Kind.MENTIONS)


@dataclass(frozen=True, slots=True, eq=False)
class CodeGraph:
    """The stored code of one database."""

    reached: Mapping[bytes, Set[Trait]] = field(default_factory=dict)
    """For each node that leads to any, the traits of all code that it leads to."""
    settings: frozenset[bytes] = frozenset()
    """The custom settings that any code names."""
    operators: tuple[bytes, ...] = ()
    """The nodes of `reached` that are operators."""

    def traits_of(self, nodes: Set[bytes]) -> set[Trait]:
        reached = self.reached
        matching = [*(reached.keys() & nodes), *_operators_in(nodes, self.operators)]
        return set().union(*(reached[each] for each in matching))


def _operators_in(nodes: Iterable[bytes], operators: Iterable[bytes]) -> list[bytes]:
    """Text such as `=-` can be several operators."""
    runs = [each[1:] for each in nodes if each.startswith(OPERATOR)] if operators else []
    return [each for each in operators if any(each[1:] in run for run in runs)]


def build_graph(objects: Iterable[tuple[bytes, bytes, Findings]]) -> CodeGraph:
    """Each object is given by its node, the name under which it is reported, and its findings."""
    callers: defaultdict[bytes, set[bytes]] = defaultdict(set)
    sources: defaultdict[tuple[Kind, bytes], dict[bytes, Trait]] = defaultdict(dict)
    for node, label, findings in objects:
        for target in findings.nodes:
            callers[target].add(node)
        for kind, name, _ in findings.traits:
            sources[kind, name][node] = Trait(kind, name, label if kind in ENDING_KINDS else b"")
    reached: defaultdict[bytes, set[Trait]] = defaultdict(set)
    for (kind, _), trait_by_node in sources.items():
        if kind is Kind.UNLOGGED:
            trait_by_node[UNKNOWN_CODE] = next(iter(trait_by_node.values()))
        queue = [] if kind is Kind.MENTIONS else list(trait_by_node)
        for node in queue:  # The list grows, so the nearest origin is the one that is named.
            reached[node].add(trait_by_node[node])
            for caller in (*callers.get(node, ()), node[:1] + ANY):
                if caller not in trait_by_node:
                    trait_by_node[caller] = trait_by_node[node]
                    queue.append(caller)
    return CodeGraph(
        reached=dict(reached),
        settings=frozenset(
            name for kind, name in sources if kind in _NAMING_KINDS and b"." in name
        ),
        operators=tuple(each for each in reached if each.startswith(OPERATOR)),
    )
