"""The configuration of a Raft group: its voters and learners, and what counts as a quorum.

A group starts with the members that its host names. From the first change on, the configuration is
stored in the log, where a member is identified by its name together with the incarnation of its
disk. During joint consensus (Ongaro's thesis, section 4.3) a quorum is a majority of the new voters
and a majority of the outgoing ones.
"""

from collections.abc import Collection, Mapping

import msgspec

from primacy.model import NodeId

ENTRY_PREFIX = b"\xc1members1"
"""Marks a configuration entry. No MessagePack value, and so no command, starts with 0xc1."""


class Target(msgspec.Struct, frozen=True):
    """The members that an operator wants. The leader approaches them in safe steps."""

    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()


class Membership(msgspec.Struct, frozen=True):
    """One configuration. All names are sorted."""

    voters: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    """The previous voters during joint consensus, and otherwise empty."""
    incarnations: dict[NodeId, str] = {}
    """The disk of each member. Empty in the initial configuration."""

    @property
    def is_stored(self) -> bool:
        """Whether this configuration comes from the log, instead of being the initial one."""
        return bool(self.incarnations)

    @property
    def members(self) -> tuple[NodeId, ...]:
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners}))

    def is_voter(self, node: NodeId, incarnation: str) -> bool:
        """Whether the node is a voter with this disk. The initial configuration takes any disk."""
        is_named = node in self.voters or node in self.outgoing
        return is_named and self.incarnations.get(node, incarnation) == incarnation

    def reached[N: (int, float)](self, values: Mapping[NodeId, N]) -> N:
        """The greatest value that a quorum has reached, given a value for every voter."""
        value = _reached(self.voters, values)
        return min(value, _reached(self.outgoing, values)) if self.outgoing else value

    def is_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Whether `nodes` are a majority of the voters, and also of any outgoing ones."""
        return bool(self.voters) and self.reached({n: int(n in nodes) for n in self.members}) == 1

    def entry_data(self) -> bytes:
        return ENTRY_PREFIX + msgspec.msgpack.encode(self)


def membership_in(data: bytes) -> Membership | None:
    """The configuration in a log entry, or None for any other entry."""
    if not data.startswith(ENTRY_PREFIX):
        return None
    return msgspec.msgpack.decode(data[len(ENTRY_PREFIX) :], type=Membership)


def _reached[N: (int, float)](voters: tuple[NodeId, ...], values: Mapping[NodeId, N]) -> N:
    """Return the greatest value that a majority of `voters` has reached, which is the median."""
    return sorted([values[voter] for voter in voters], reverse=True)[len(voters) // 2]
