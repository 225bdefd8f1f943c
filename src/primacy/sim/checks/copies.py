"""Checks `intact-copy-survives`: no intact copy is replaced by a damaged or older one.

A *mark* is the cluster's record that a copy is wrong or disputed. `Files` is the modelled disk,
which knows the truth: `has_bad_page` is damage that a node's own check finds, and `flip` a wrong
value that only a comparison reveals.
"""

from collections.abc import Callable

from primacy.model import Member, NodeId
from primacy.replication.suspicion import SuspectRecord
from primacy.sim.engines.engine_log import Files
from primacy.sim.engines.observers import ObservedServer

NAME = "intact-copy-survives"


class Copies:
    """Compares the cluster's marks and clones with the true state of the modelled disks."""

    def __init__(self, fail: Callable[[str, str], None]) -> None:
        self._fail = fail
        self._marked: set[Member] = set()

    def marked(self, record: SuspectRecord, files: Files) -> None:
        """Note a new mark, and check that it does not call an intact copy wrong."""
        self._marked.add(Member(record.node, record.incarnation))
        is_intact = not files.is_damaged and not files.is_older and record.cause != "differing"
        if record.is_wrong and is_intact and files.incarnation == record.incarnation:
            self._fail(NAME, f"the intact copy of {record.node} was marked: {record}")

    def replacing(self, node: NodeId, old: Files, donor: ObservedServer, copy: Files) -> None:
        """Check a clone that is about to replace `old`.

        A wrong value that nothing has revealed yet can reach a node that needs a copy for another
        reason. The guarantee does not cover that, so the model leaves the value out of such a copy.
        """
        if not copy.is_damaged or old.is_absent or old.is_damaged:
            return
        incarnation = donor.files.incarnation
        is_known = incarnation is not None and Member(donor.node, incarnation) in self._marked
        # `mismatch` means that a log record has already shown the two copies to differ.
        if copy.has_bad_page or is_known or old.mismatch:
            self._fail(NAME, f"{node} replaces its intact data by the damaged data of {donor.node}")
        else:
            copy.flip = 0
