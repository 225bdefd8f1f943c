"""The process in which a replica proves one backup. `prover.py` starts it.

To *prove* a backup is to restore it into a scratch directory and compare the result with a sample
of the replica's own data. The process reads the configuration, the node and the backup's id from
its input, and prints a `Proof`.
"""

import ctypes
import os
import pickle
import signal
import sys
from collections.abc import Callable
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from primacy.backup.archive import Archive
from primacy.backup.catalog import Base
from primacy.backup.inspection import is_fault_of_backup
from primacy.backup.proving import ArchivedSample, Prover
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.engines.archiving import ComparableRestorer
from primacy.errors import PrimacyError, Unavailable
from primacy.model import NodeId, Position
from primacy.operations.backup.access import open_archive, reason_of
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.backup.prover import SCRATCH
from primacy.operations.verify.copies import reader_for
from primacy.replication.backup_proofs import Proof
from primacy.runtime import loops
from primacy.runtime.files import free_bytes, make_open_folder
from primacy.verification.model import Reader
from primacy.verification.samples import take_sample

NICENESS = 10
ARCHIVED_WITHIN_S = 180.0
POLL_S = 0.5
LOG_EXPANSION = 5
"""An estimate of the room for the log, which is kept both compressed and unpacked."""
REASON_MAX = 1000
_PR_SET_PDEATHSIG = 1


def prove(config: Config, node: NodeId, backup: str) -> Proof:
    """Restore a backup up to this node's position, and compare it with a sample of its data.

    The result has a `failure` if the backup is at fault, and an `obstacle` if it could not be
    tested.
    """
    proof = Proof(backup=backup, node=node)
    try:
        archive = open_archive(config.backup, config.directory)
        base = _base_with_room(config, node, archive, backup)
        adapter = backup_adapter(config.cluster.engine)
        node_reader = reader_for(config, node)
        sample = take_sample(node_reader)
        source = adapter.backup_source(config, node)
        position, is_exact = source.position_of(sample.position)
        _wait_until_archived(archive, position)
    except (PrimacyError, OSError) as error:
        return replace(proof, obstacle=reason_of(error)[:REASON_MAX])
    # The sample can be compared only if the archive has a position that matches it exactly.
    taken = ArchivedSample(node=node, position=position, sample=sample if is_exact else None)
    engine = cast(ComparableRestorer, adapter.restorer(config))
    reader_class = cast(Callable[[Any], Reader], type(node_reader))
    prover = Prover(archive, engine, reader_class, source.look_up, lambda _: None)
    try:
        summary = prover.prove(base, taken, config.state_dir(node) / SCRATCH)
    except (PrimacyError, OSError) as error:
        field = "failure" if is_fault_of_backup(error) else "obstacle"
        return replace(proof, **{field: reason_of(error)[:REASON_MAX]})
    return replace(
        proof,
        position=str(position),
        checks=summary,
        covered_bytes=sample.covered_bytes if is_exact else 0,
        total_bytes=sample.total_bytes,
    )


def _base_with_room(config: Config, node: NodeId, archive: Archive, backup: str) -> Base:
    """Return the base backup, or raise `Unavailable` if it is gone or would not fit on the disk."""
    catalog = archive.catalog()
    if (base := next((each for each in catalog.bases if each.id == backup), None)) is None:
        raise Unavailable(f"backup {backup} is no longer listed", hint="It is tried again.")
    make_open_folder(directory := config.state_dir(node) / SCRATCH)
    log_bytes = sum(each.size_bytes for each in catalog.logs_after(base.log_start))
    needed_mb = (base.size_bytes + LOG_EXPANSION * log_bytes >> 20) + config.backup.min_free_mb
    if (free_mb := free_bytes(directory) >> 20) <= needed_mb:
        raise Unavailable(
            f"it needs {needed_mb} MiB in {directory.parent}, including backup.min_free_mb, and"
            f" has {free_mb} MiB",
            hint="Free some space.",
        )
    return base


def _wait_until_archived(archive: Archive, position: Position) -> None:
    clock = SystemClock()
    deadline_s = clock.now_s() + ARCHIVED_WITHIN_S
    while archive.tail().end < position:
        if clock.now_s() > deadline_s:
            raise Unavailable(f"the archive has not reached {position}", hint="It is tried again.")
        loops.run(clock.sleep(POLL_S))


def main() -> None:
    # Have the kernel kill this process when its parent ends.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    os.nice(NICENESS)
    # Keep the standard output for the answer, and send all other output to the standard error.
    answer = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # A module in sqlite.functions may print.
    config, node, backup = pickle.load(sys.stdin.buffer)
    with answer:
        answer.write(msgspec.json.encode(prove(config, node, backup)))


if __name__ == "__main__":
    main()
