"""Multi-Paxos: a replicated log in which each slot is one instance of single-decree Paxos.

A member that has lost contact with the leader probes its peers. If a majority has no leader
either, it runs phase 1 (`candidate`) and then leads with phase 2 alone (`leader`). Timeouts
affect only liveness. The set of voters is fixed. See `docs/contributors/protocols/paxos.md`.

A *ballot* plays the part of Raft's term, and a *chosen* slot is a committed entry. Every member is
an `Acceptor`, which keeps its promise and its votes, and may also have the role of a candidate or a
leader. `step` handles one event without I/O, and returns the effects that the caller must carry
out.

`Group` sends the messages and collects the effects. A member is *admitted* once all peers have
accepted its disk, and *excluded* if it has lost its votes with that disk. The acceptor's slots up
to `base` exist only in a snapshot. `Bridging` moves the leadership away from a leader that some
voter cannot reach.
"""

import math
from collections.abc import Callable, Collection

from primacy.consensus import machine
from primacy.consensus.paxos import messages, synod
from primacy.consensus.paxos.acceptor import Acceptor
from primacy.consensus.paxos.candidate import Candidate
from primacy.consensus.paxos.group import Group
from primacy.consensus.paxos.leader import Leader
from primacy.consensus.paxos.messages import Message
from primacy.consensus.raft.bridging import ABSTAIN_TIMEOUTS, Bridging
from primacy.consensus.raft.core import Restored, State
from primacy.consensus.raft.disk_lag import DiskLag
from primacy.consensus.raft.timing import Limits, Timing
from primacy.model import LogIndex, NodeId, Term


class MultiPaxos:
    """One member, with the same constructor, events and effects as `Raft`."""

    def __init__(  # noqa: PLR0913 - the same arguments as Raft
        self,
        node: NodeId,
        voters: Collection[NodeId],
        timing: Timing,
        restored: Restored,
        random: Callable[[], float],
        now_s: float,
        *,
        limits: Limits | None = None,
    ) -> None:
        """Raises `Rejected` if the disk belongs to a group with other voters."""
        self.node = node
        self.leader: NodeId | None = None
        self.wake_at_s = self._now_s = now_s
        self._timing = timing
        self._random = random
        self._limits = limits or Limits()
        self.acceptor = Acceptor(restored, self._limits)
        self._group = Group(node, voters, restored.incarnation, self.acceptor)
        self._role: Candidate | Leader | None = None
        self._supporters: dict[NodeId, Term] = {}
        """While probing: the members that have no leader, and the ballot each has promised."""
        self._leader_heard_at_s = -math.inf
        self._acknowledged = 0
        """The last durable slot that this follower has reported to its leader."""
        self._bridging = Bridging(timing)
        self._disk_lag = DiskLag(timing)
        if self.is_admitted and self._group.peers:
            self._restart_timer()

    @property
    def state(self) -> State:
        if self._role is None:
            return State.PRE_CANDIDATE if self._supporters else State.FOLLOWER
        return State.LEADER if isinstance(self._role, Leader) else State.CANDIDATE

    @property
    def term(self) -> Term:
        return self.acceptor.promised

    @property
    def commit_index(self) -> LogIndex:
        return LogIndex(self.acceptor.chosen)

    @property
    def is_admitted(self) -> bool:
        return self._group.is_admitted

    def step(self, now_s: float, event: machine.Event[Message]) -> list[machine.Effect[Message]]:
        self._now_s = now_s
        match event:
            case machine.Received(sender, message):
                if self._group.screen(sender, message):
                    self._on_message(sender, message.body)
            case machine.Tick():
                if now_s >= self.wake_at_s:
                    self._on_timer()
            case machine.Persisted(write_id):
                self.acceptor.persisted(write_id)
                self._group.release()
            case machine.SnapshotSaved(meta):
                self.acceptor.compact(meta)
            case machine.SnapshotReceived():
                self._on_snapshot(event)
            case _:
                self._on_leader_event(event)
        return self._finish_step()

    def _finish_step(self) -> list[machine.Effect[Message]]:
        """Draw the consequences that any event can have, and return the collected effects.

        A candidate that has won becomes the leader, a leader advances the chosen slots, and a
        follower reports what has become durable.
        """
        group, acceptor = self._group, self.acceptor
        if group.is_excluded:
            self._follow(None)
            self.wake_at_s = math.inf
        if isinstance(self._role, Candidate) and self._role.has_won:
            recovered = self._role.recovered_values()
            self._set_leader(self.node)
            self._role = Leader(group, acceptor, self._limits, recovered, self._now_s)
            self._disk_lag = DiskLag(self._timing)
            self.wake_at_s = self._now_s
        if isinstance(self._role, Leader):
            self._role.advance()
            if self._disk_lag.is_lasting(
                self._now_s, last=acceptor.last, committed=acceptor.chosen, durable=acceptor.durable
            ):
                self._leave_and_abstain(self._role)
        elif self.leader is not None and acceptor.durable > self._acknowledged:
            self._acknowledged = acceptor.durable
            group.send(self.leader, messages.Accepted(self.term, acceptor.durable))
        if entries := acceptor.take_applicable():
            group.effects.append(machine.Apply(entries))
        if (write := acceptor.next_write(self._now_s)) is not None:
            group.effects.insert(0, write)
        effects, group.effects = group.effects, []
        return effects

    def _on_leader_event(self, event: machine.Event[Message]) -> None:
        role = self._role
        match event:
            case machine.Propose() if isinstance(role, Leader):
                role.propose(event)
            case machine.ReadIndex(read_id) if isinstance(role, Leader):
                role.read(read_id)
            case machine.SnapshotSent() if isinstance(role, Leader):
                role.on_snapshot_sent(event)
            case machine.TransferLeadership(to) if isinstance(role, Leader):
                if to in self._group.peers:
                    self._group.send(to, messages.TakeOver(self.term))
            case machine.LinksLossy(peers) if isinstance(role, Leader):
                self._on_lossy_links(role, peers)
            case machine.Propose(_, request_id) | machine.ReadIndex(request_id):
                reason = "this member is not the leader"
                self._group.effects.append(machine.Refused(request_id, self.leader, reason))
            case _:
                pass

    def _on_lossy_links(self, role: Leader, peers: frozenset[NodeId]) -> None:
        """Give up the leadership if the links to a majority of the voters lose packets."""
        if len(peers.intersection(self._group.peers)) >= self._group.majority:
            self._leave_and_abstain(role)

    def _leave_and_abstain(self, role: Leader) -> None:
        """Hand over to the follower that was heard last, and do not campaign for a while.

        A leader does this if its links lose packets or its disk lags. `Bridging` limits how often.
        """
        if self._bridging.try_leaving(self._now_s):
            heard_at_s = role.heard_at_s(without=self.node)
            successor = max(heard_at_s, key=heard_at_s.__getitem__)
            self._group.send(successor, messages.TakeOver(self.term))
            self._follow(None)
            self.wake_at_s = self._now_s + ABSTAIN_TIMEOUTS * self._timing.election_timeout_max_s

    def _on_timer(self) -> None:
        """A leader sends heartbeats, or resigns without a majority or a working disk.

        Any other member starts to probe, or asks for admission if it does not have that yet.
        """
        now_s, timing = self._now_s, self._timing
        if isinstance(self._role, Leader):
            silent_s = now_s - self._role.majority_heard_at_s(now_s)
            is_disk_hung = now_s - self.acceptor.saving_since_s >= timing.disk_silence_max_s
            if silent_s >= timing.election_timeout_max_s or (is_disk_hung and self._group.peers):
                self._follow(None)
            else:
                self._role.heartbeat()
                self.wake_at_s = now_s + timing.heartbeat_s
            return
        self._follow(None)
        if not self.is_admitted:
            self._group.ask_for_admission()
        if self.is_admitted:
            self._group.broadcast(messages.Probe(self.acceptor.chosen))
            self._add_supporter(self.node, self.term)

    def _on_message(self, sender: NodeId, body: messages.Body) -> None:
        """Dispatch a message by its kind.

        A request needs a ballot that is not below the promised one. A response counts only in the
        current ballot. Probes change no promise.
        """
        if isinstance(body, messages.Request):
            if synod.is_allowed(body.ballot, self.term):
                self._observe(body.ballot)
                self._on_request(sender, body)
            else:
                self._group.send(sender, messages.Nack(self.term))
        elif isinstance(body, messages.Response):
            self._observe(body.ballot)
            if body.ballot == self.term:
                self._on_response(sender, body)
        elif isinstance(body, messages.Probe):
            silent_s = self._now_s - self._leader_heard_at_s
            has_leader = self.leader == self.node or silent_s < self._timing.election_timeout_min_s
            if has_leader:
                self._bridging.on_search(sender, self._now_s)
            # Support only a candidate that would not need the votes that were compacted here.
            elif body.chosen >= self.acceptor.base:
                self._group.send(sender, messages.ProbeReply(self.term))
        elif isinstance(body, messages.ProbeReply):
            self._on_probe_reply(sender, body)

    def _on_probe_reply(self, sender: NodeId, body: messages.ProbeReply) -> None:
        if self._supporters:
            self._add_supporter(sender, body.promised)
        elif isinstance(self._role, Leader) and body.promised == self.term:
            # The leader has asked nothing in this ballot, so this is an offer to take over.
            heard_at_s = self._role.heard_at_s(without=sender)
            if self._bridging.should_accept(heard_at_s, self._now_s):
                self._group.send(sender, messages.TakeOver(self.term))

    def _on_request(self, sender: NodeId, body: messages.Request) -> None:
        group, acceptor = self._group, self.acceptor
        if isinstance(body, messages.TakeOver):
            self._campaign(self.term)
        elif isinstance(body, messages.Prepare):
            # Compacted votes cannot be reported, and omitting them would free chosen slots.
            if body.first > acceptor.base:
                votes = acceptor.page(body.first)
                has_more = body.first + len(votes) <= acceptor.last
                group.send(sender, messages.Promise(body.ballot, body.first, votes, has_more))
                self._restart_timer()
        else:
            self._follow(sender)
            self._leader_heard_at_s = self._now_s
            if isinstance(body, messages.Accept):
                group.effects.append(machine.Appended(acceptor.accept(body.first, body.values)))
            elif isinstance(body, messages.Heartbeat):
                # The first slot that the leader must send again, or 0 if none is missing.
                missing = acceptor.received + 1 if acceptor.received < body.sent else 0
                reply = messages.HeartbeatReply(body.ballot, acceptor.durable, body.round, missing)
                group.send(sender, reply)
                # Offer to take over if a voter that reaches this member is looking for a leader.
                if self._bridging.should_offer(sender, self._now_s):
                    group.send(sender, messages.ProbeReply(self.term))
            acceptor.learn(body.chosen)

    def _on_response(self, sender: NodeId, body: messages.Response) -> None:
        match body:
            case messages.Promise() if isinstance(self._role, Candidate):
                self._role.on_promise(sender, body)
                self._restart_timer()
            case messages.Accepted() | messages.HeartbeatReply() if isinstance(self._role, Leader):
                self._role.on_reply(sender, body, self._now_s)
            case _:
                pass

    def _on_snapshot(self, event: machine.SnapshotReceived) -> None:
        if not self.is_admitted:
            return
        self._observe(max(event.term, event.meta.term))
        if self._role is None and event.meta.index > self.acceptor.chosen:
            self.acceptor.install(event.meta)
            self._group.effects.append(machine.Install(event.meta))

    def _add_supporter(self, node: NodeId, promised: Term) -> None:
        self._supporters[node] = promised
        if len(self._supporters) >= self._group.majority:
            self._campaign(max(self._supporters.values()))

    def _campaign(self, above: Term) -> None:
        """Start phase 1 with this member's next ballot above `above`."""
        self._observe(synod.next_ballot(above, self.node, self._group.voters))
        self._role = Candidate(self._group, self.acceptor)

    def _observe(self, ballot: Term) -> None:
        """Promise a higher ballot, which ends any role that this member had in a lower one."""
        if ballot > self.term:
            self.acceptor.promise(ballot)
            self._acknowledged = self.acceptor.durable
            self._follow(None)

    def _follow(self, leader: NodeId | None) -> None:
        if isinstance(self._role, Leader):
            self._role.resign()
        self._role = None
        self._supporters = {}
        self._set_leader(leader)
        self._restart_timer()

    def _set_leader(self, leader: NodeId | None) -> None:
        if leader != self.leader:
            self.leader = leader
            self._group.effects.append(machine.LeaderChanged(leader, self.term))

    def _restart_timer(self) -> None:
        low_s, high_s = self._timing.election_timeout_min_s, self._timing.election_timeout_max_s
        self.wake_at_s = self._now_s + low_s + (high_s - low_s) * self._random()
