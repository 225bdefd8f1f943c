"""Raft log replication and commitment (paper 5.3, 5.4.2, 7; thesis 10.2).

An entry is committed when a quorum has durably stored it, or a later entry, from the leader's own
term. The leader counts itself only after its own write. A follower commits only entries that it is
known to share with the leader. Messages may be lost, repeated or reordered.

The leader keeps a `Progress` for each follower, whose *pace* is one of three. In PROBE, it sends
one append at a time until it finds where the logs match. In REPLICATE, it sends ahead without
waiting for replies. In SNAPSHOT, the follower needs entries that were compacted, and gets a
snapshot.

A quorum is not enough for an entry of an earlier term, because a candidate whose log ends in a
later term could still win and replace it. Once a quorum has an entry of the current term, every
possible winner has that entry and all before it.

Each term therefore starts with an empty entry. The leader must also have an entry on its own disk
before it commits it, so that a read never waits for that disk. A new commit index is sent at once,
if necessary in an empty append (`is_notice`) that is answered only if it does not fit.

A rejection names the last index and term at which the logs can agree, which skips a diverged term
in one exchange. After each heartbeat reply, a lagging follower is sent an append, so that losses
are noticed. A late duplicate never truncates. A snapshot is installed only if the log does not
already contain its last entry. A bounded tail of the log is kept behind each snapshot for slow
followers.

A member's `incarnation` identifies its disk. That disk may be an older copy, so a restarted
follower is *unmatched* until it has compared its log with the leader's again. Meanwhile
`recollection` keeps it from voting on the basis of what it may have forgotten.
"""

from primacy.consensus.machine import (
    Accepted,
    Entry,
    Propose,
    Refused,
    SendSnapshot,
    SnapshotReceived,
    SnapshotSaved,
    SnapshotSent,
)
from primacy.consensus.membership import Membership
from primacy.consensus.raft.core import Core
from primacy.consensus.raft.messages import Append, AppendRejected, AppendReply, Heartbeat
from primacy.consensus.raft.progress import Pace, Progress
from primacy.consensus.raft.recollection import Recollection
from primacy.errors import InvariantBroken
from primacy.model import LogIndex, NodeId


class Replication:
    """Log replication on leaders and followers. The attributes are valid only on a leader."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.term_start_index = LogIndex(0)
        """The index of this term's no-op. Reads are served only once it is committed."""
        self.uncommitted_bytes = 0
        self.synced_index = LogIndex(0)
        """The last entry of this term that a quorum has on disk, with or without the leader."""
        # The number of the latest round of heartbeats.
        self.round = 0
        self.heartbeat_due_s = 0.0
        self.recollection = Recollection(core)
        self._matched = (0, 0)
        """The last term in which this follower compared its log, and how far it then matched."""

    # ---- leader -------------------------------------------------------------------------

    def lead(self) -> None:
        """Begin the term with a no-op, which allows entries of earlier terms to be committed."""
        core = self._core
        next_index = LogIndex(core.log.last_index + 1)
        core.progress = {peer: Progress(next_index, core.now_s) for peer in core.peers}
        tail = core.log.slice(core.commit_index + 1, core.log.last_index)
        self.uncommitted_bytes = sum(len(entry.data) for entry in tail)
        self.term_start_index = next_index
        self.synced_index = core.commit_index
        self.round = 0
        self.append_empty()
        self.heartbeat_due_s = core.now_s + core.timing.heartbeat_s

    def propose(self, proposal: Propose) -> None:
        """Append the commands, unless one is empty or too many bytes are uncommitted."""
        core = self._core
        size_bytes = sum(map(len, proposal.commands))
        limit = core.limits.uncommitted_bytes_max
        if self.uncommitted_bytes and self.uncommitted_bytes + size_bytes > limit:
            reason = f"{self.uncommitted_bytes} bytes wait to be committed, the limit is {limit}"
            core.effects.append(Refused(proposal.proposal_id, core.node, reason))
            return
        if not all(proposal.commands):
            reason = "an empty command is reserved for the no-op of a new leader"
            core.effects.append(Refused(proposal.proposal_id, core.node, reason))
            return
        first = LogIndex(core.log.last_index + 1)
        core.effects.append(Accepted(proposal.proposal_id, core.term, first))
        if proposal.commands:
            self.uncommitted_bytes += size_bytes
            self._append_own(
                tuple(
                    Entry(core.term, LogIndex(index), data)
                    for index, data in enumerate(proposal.commands, first)
                )
            )

    def append_empty(self) -> LogIndex:
        index = LogIndex(self._core.log.last_index + 1)
        self._append_own((Entry(self._core.term, index, b""),))
        return index

    def configure(self, membership: Membership) -> None:
        """Append a configuration, which takes effect at once."""
        core = self._core
        data = membership.entry_data()
        self.uncommitted_bytes += len(data)
        self._append_own((Entry(core.term, LogIndex(core.log.last_index + 1), data),))

    def _append_own(self, entries: tuple[Entry, ...]) -> None:
        core = self._core
        core.extend_log(entries)
        for peer, progress in core.progress.items():
            self._send_waiting(peer, progress)

    def _send_waiting(self, peer: NodeId, progress: Progress) -> None:
        """Send what the follower lacks, as far as its window allows."""
        core, limits = self._core, self._core.limits
        while progress.pace is not Pace.SNAPSHOT:
            if progress.pace is Pace.PROBE:
                if progress.is_probe_out:
                    return
            elif (
                progress.next_index > core.log.last_index
                or len(progress.inflight) >= limits.inflight_messages_max
                or progress.inflight_bytes >= limits.inflight_bytes_max
            ):
                return
            self._send_append(peer, progress)

    def _send_append(self, peer: NodeId, progress: Progress, *, is_empty: bool = False) -> None:
        core, limits = self._core, self._core.limits
        prev_index = LogIndex(progress.next_index - 1)
        prev_term = core.log.term_at(prev_index)
        # The entry before the next one has been compacted, so only a snapshot can help.
        if prev_term is None:
            progress.await_snapshot()
            core.effects.append(SendSnapshot(peer, core.term))
            return
        entries: tuple[Entry, ...] = ()
        if not is_empty:
            entries = core.log.batch(
                progress.next_index,
                entries_max=limits.append_entries_max,
                bytes_max=limits.append_bytes_max,
            )
        core.send(
            peer,
            Append(core.term, core.incarnation, prev_index, prev_term, entries, core.commit_index),
        )
        if entries or progress.pace is Pace.PROBE:
            last = entries[-1].index if entries else prev_index
            progress.sent(last, sum(len(entry.data) for entry in entries))

    def heartbeat(self) -> None:
        """Broadcast the next round of heartbeats."""
        core = self._core
        self.round += 1
        for peer, progress in core.progress.items():
            commit_index = LogIndex(min(core.commit_index, progress.match_index))
            disk = core.membership.incarnations.get(peer, "")
            core.send(peer, Heartbeat(core.term, core.incarnation, commit_index, self.round, disk))
        self.heartbeat_due_s = core.now_s + core.timing.heartbeat_s

    def on_heartbeat_reply(self, peer: NodeId, progress: Progress) -> None:
        """Probe a follower that is alive but behind, in case appends were lost."""
        if progress.match_index >= self._core.log.last_index or progress.pace is Pace.SNAPSHOT:
            return
        if progress.pace is Pace.PROBE:
            progress.is_probe_out = False
            self._send_waiting(peer, progress)
        else:
            # An empty append is rejected if any append in flight was lost.
            self._send_append(peer, progress, is_empty=True)

    def on_unmatched(self, progress: Progress) -> None:
        """Forget what a restarted follower has acknowledged, and probe it from the end."""
        if progress.match_index:
            progress.match_index = LogIndex(0)
            progress.probe(LogIndex(self._core.log.last_index + 1))

    def on_append_reply(self, peer: NodeId, message: AppendReply) -> None:
        """Note how far the follower matches, commit what that allows, and send it more."""
        core = self._core
        progress = core.progress[peer]
        if message.match_index > core.log.last_index:
            raise InvariantBroken(
                "leader-append-only",
                f"{peer} acknowledges {message.match_index} of {core.log.last_index}",
            )
        has_advanced = progress.acknowledged(message.match_index)
        match progress.pace:
            case Pace.PROBE:
                progress.replicate()
            case Pace.SNAPSHOT:
                # Its match still lies in the compacted part, so it goes on needing the snapshot.
                if core.log.term_at(progress.match_index) is None:
                    return
                progress.replicate()
            case Pace.REPLICATE:
                pass
        if has_advanced:
            self.advance_commit()
        self._send_waiting(peer, progress)

    def on_append_rejected(self, peer: NodeId, message: AppendRejected) -> None:
        """Probe again from the last index at which the logs could match."""
        core = self._core
        progress = core.progress[peer]
        match progress.pace:
            case Pace.REPLICATE:
                if message.prev_index <= progress.match_index:
                    return  # A stale rejection, from before the match was found.
            case Pace.PROBE:
                if message.prev_index != progress.next_index - 1:
                    return  # A stale rejection of an earlier probe.
            case Pace.SNAPSHOT:
                return
        index, term = core.log.last_not_above(message.hint_index, message.hint_term)
        # The search has ended at the compacted part of this log without a possible match.
        if message.hint_index < index or term > message.hint_term:
            index = LogIndex(min(message.hint_index, core.log.base_index - 1))  # Needs a snapshot.
        progress.probe(LogIndex(index + 1))
        self._send_waiting(peer, progress)

    def advance_commit(self) -> None:
        """Commit what a quorum has stored durably, if that includes an entry of this term."""
        core = self._core
        durable_indexes = {peer: progress.match_index for peer, progress in core.progress.items()}
        durable_indexes[core.node] = core.stable_index
        # This is the highest index that a quorum has reached.
        index = LogIndex(core.membership.reached(durable_indexes))
        if index >= self.term_start_index:
            self.synced_index = max(self.synced_index, index)
        # The leader applies only what it has synced, and reads wait for all that is committed.
        index = min(index, core.stable_index)
        if index <= core.commit_index or index < self.term_start_index:
            return
        newly_committed = core.log.slice(core.commit_index + 1, index)
        self.uncommitted_bytes -= sum(len(entry.data) for entry in newly_committed)
        core.commit_to(index)
        for peer, progress in core.progress.items():
            self._announce_commit(peer, progress)

    def _announce_commit(self, peer: NodeId, progress: Progress) -> None:
        """Send the new commit index immediately, so that watches on followers are prompt."""
        core = self._core
        if progress.pace is not Pace.REPLICATE:
            return
        sent_before = len(core.effects)
        self._send_waiting(peer, progress)
        if len(core.effects) != sent_before:
            return  # An append has just carried the commit index.
        prev_index = LogIndex(progress.next_index - 1)
        prev_term = core.log.term_at(prev_index)
        if prev_term is not None:
            notice = Append(
                core.term,
                core.incarnation,
                prev_index,
                prev_term,
                (),
                core.commit_index,
                is_notice=True,
            )
            core.send(peer, notice)

    def on_snapshot_sent(self, event: SnapshotSent) -> None:
        """Probe again after the snapshot or, if it was not delivered, after the last match."""
        progress = self._core.progress.get(event.to)
        if progress is None or progress.pace is not Pace.SNAPSHOT:
            return
        follower_end = event.meta.index if event.is_delivered else progress.match_index
        progress.probe(LogIndex(follower_end + 1))
        progress.is_probe_out = True  # Wait for its reply or its next heartbeat reply.

    # ---- follower -----------------------------------------------------------------------

    def on_append(self, leader: NodeId, message: Append) -> None:
        """Take the leader's entries if they fit onto this log, and otherwise send a rejection."""
        core, log = self._core, self._core.log
        prev_index, entries = message.prev_index, message.entries
        if prev_index < log.base_index:
            # Compacted entries are committed, so they match the leader's.
            entries = tuple(entry for entry in entries if entry.index > log.base_index)
            if not entries:
                self._acknowledge(leader, core.commit_index)
                return
            prev_index = log.base_index
        elif log.term_at(prev_index) != message.prev_term:
            hint_index, hint_term = log.last_not_above(
                min(prev_index, log.last_index), message.prev_term
            )
            core.reply_soon(
                leader,
                AppendRejected(core.term, core.incarnation, prev_index, hint_index, hint_term),
            )
            return
        new_entries = log.new_of(entries)
        if new_entries:
            core.extend_log(new_entries)
        match_index = LogIndex(prev_index + len(entries))
        core.commit_to(min(message.commit_index, match_index))
        self._note_match(match_index)
        is_current = log.term_at(message.commit_index) == core.term
        if is_current and message.commit_index <= match_index:
            self.recollection.on_caught_up()
        if not message.is_notice:
            self._acknowledge(leader, match_index)

    def is_unmatched(self, commit_index: LogIndex) -> bool:
        """Whether a heartbeat relies on what this member acknowledged before it restarted."""
        core = self._core
        term, index = self._matched
        matched_index = max(core.commit_index, index if term == core.term else 0)
        if commit_index <= matched_index:
            return False
        if commit_index > core.log.last_index:
            self.recollection.on_forgotten(commit_index)
        return True

    def _note_match(self, index: int) -> None:
        self._matched = max(self._matched, (self._core.term, index))

    def on_heartbeat(self, commit_index: LogIndex) -> None:
        """Commit up to `commit_index`, which this member has acknowledged in this term."""
        core = self._core
        if commit_index > core.log.last_index:
            raise InvariantBroken(
                "durable-before-acknowledged",
                f"{core.node}: commit {commit_index}, last {core.log.last_index}",
            )
        core.commit_to(commit_index)

    def on_snapshot(self, event: SnapshotReceived) -> None:
        """Install the leader's snapshot, or just commit up to it if the log already matches."""
        core, meta = self._core, event.meta
        if meta.index > core.commit_index:
            if core.log.term_at(meta.index) == meta.term:
                core.commit_to(meta.index)
            else:
                core.install(meta, event.membership)
        self._acknowledge(event.sender, LogIndex(max(meta.index, core.commit_index)))

    def on_snapshot_saved(self, event: SnapshotSaved) -> None:
        """Compact, but keep a tail for slow followers."""
        core = self._core
        if event.meta.index <= core.applied_index:
            limits = core.limits
            core.log.compact(
                event.meta, entries_max=limits.trailing_entries, bytes_max=limits.trailing_bytes
            )

    def _acknowledge(self, leader: NodeId, match_index: LogIndex) -> None:
        core = self._core
        self._note_match(match_index)
        core.reply(leader, AppendReply(core.term, core.incarnation, match_index))
