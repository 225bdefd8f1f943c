"""Check that the simulator detects every mutant: `make mutants`.

A mutant is a subclass with one deliberate bug (in the `planted_*` modules) that replaces a
production class in the simulation. The configuration is the same as for normal runs. The seed that
last detected a mutant (`found_at.py`) is tried first.

    python -m tests.sim.mutants [NAME ...] [--seeds N] [--first-seed S] [--resume FILE]
"""

import argparse
import multiprocessing
import os
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import replace
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any  # The parts that a planted bug replaces, by name.

import msgspec
from tests.sim import planted_cluster as cluster
from tests.sim import planted_damage as damage
from tests.sim import planted_forks as forks
from tests.sim import planted_late as late
from tests.sim import planted_membership as membership
from tests.sim import planted_partial as partial
from tests.sim import planted_raft as raft
from tests.sim import planted_restore as restore
from tests.sim import planted_server as server
from tests.sim import planted_sqlite as sqlite
from tests.sim import planted_stalls as stalls
from tests.sim import planted_statements as statements
from tests.sim import planted_store as store
from tests.sim.found_at import FOUND_AT

from primacy.sim.node import Parts
from primacy.sim.run import Assembly, genuine, run_seed
from primacy.sim.settings import EngineName, Setup, draw

SEEDS_MAX = 2000
SEEDS_AT_ONCE = 5
SIMILAR_MAX = 100
SIMILAR_WITHIN = 30_000
DURATION_S = 60.0


def with_parts(**parts: Any) -> Assembly:
    """Return an assembly in which these classes replace the production ones."""

    def assembly(setup: Setup) -> Parts:
        return replace(genuine(setup), **parts)

    return assembly


def with_store(**parts: Any) -> Assembly:
    """Like `with_parts`, for the components of a store member."""

    def assembly(setup: Setup) -> Parts:
        whole = genuine(setup)
        return replace(whole, store=replace(whole.store, **parts))

    return assembly


SQLITE: dict[str, Assembly] = {
    "tail-committed-at-start": with_parts(engine=sqlite.CommitsItsTail),
    "cut-without-the-note": with_parts(engine=sqlite.CutsUnnoted),
    "cut-once-more": with_parts(engine=sqlite.CutsAgain),
    "unfit-and-forgotten": with_parts(engine=sqlite.ForgetsItIsUnfit),
    "answer-before-its-disk": with_parts(engine=sqlite.AnswersBeforeItsDisk),
    "excluded-counts": with_parts(engine=sqlite.CountsTheExcluded),
    "session-outlives-epoch": with_parts(engine=sqlite.OutlivesItsEpoch),
    "any-epoch-is-served": with_parts(engine=sqlite.WelcomesAnyEpoch),
    "index-without-chain": with_parts(engine=sqlite.PullsByIndex),
    "received-for-applied": with_parts(engine=sqlite.ReportsReceived),
    "silent-for-the-moment": with_parts(engine=sqlite.SilentForTheMoment),
    "applied-uncompared": with_parts(engine=sqlite.AppliesUncompared),
}
"""Mutants that run with the SQLite engine's model."""

DAMAGE: dict[str, Assembly] = {
    "mismatch-blames-replica": with_parts(agent=damage.BlamesTheReplica),
    "copy-unchecked": with_parts(engine=damage.TrustsAnyCopy),
    "returns-uncompared": with_parts(agent=damage.ReturnsUncompared),
    "restarted-seal-trusted": with_parts(agent=damage.TrustsRestartedMembers),
    "votes-after-forgetting": with_store(raft=damage.RaftThatVotesAtOnce),
    "commits-the-forgotten": with_store(raft=damage.RaftThatTrustsHeartbeats),
}
"""Mutants that only the seeds with damaged disks detect."""

PARTIAL: dict[str, Assembly] = {
    "renewed-until-killed": with_parts(holding=partial.RenewsUntilKilled),
    "stuck-in-an-action": with_parts(agent=partial.WaitsForItsAction),
    "connected-means-receiving": with_parts(agent=partial.overlooking(unmoved_for_s={})),
    "heartbeat-error-ignored": with_parts(agent=partial.overlooking(write_error_for_s=0.0)),
    "load-taken-for-a-stall": with_parts(agent=partial.BlamesTheLink),
    "early-exits-uncounted": with_parts(agent=partial.RestartsForEver),
}
"""Mutants that only the seeds with partial failures detect."""

FORKS: dict[str, Assembly] = {
    "reported-beyond-a-hole": with_parts(engine=forks.ReportsBeyondTheHole),
    "torn-record-kept": with_parts(engine=forks.KeepsTheTornRecord),
    "rewind-not-interrupted": with_parts(agent=forks.FinishesItsRewind),
    "removed-log-awaited": with_parts(engine=forks.WaitsForRemovedLog),
    "cloned-only-when-spare": with_parts(agent=forks.ClonesOnlyWhenSpare),
}
"""Mutants that only the seeds with torn records and rewinds detect."""

STALLS: dict[str, Assembly] = {
    "leader-leaves-a-stall": with_store(raft=stalls.LeavesAnyStall),
    "leader-stays-hung": with_store(raft=stalls.NeverLeavesItsDisk),
    "stall-taken-for-a-hang": with_parts(agent=stalls.CountsStalls),
}
"""Mutants that only the seeds with stalled disks detect."""

STATEMENTS: dict[str, Assembly] = {
    name: with_parts(**parts)
    for name, parts in {
        "unchecked-elected": {"agent": statements.overlooking("checks", in_election=True)},
        "unexamined-elected": {"agent": statements.overlooking("examination", in_election=True)},
        "unchecked-takes-over": {"agent": statements.overlooking("checks", in_election=False)},
        "unexamined-takes-over": {
            "agent": statements.overlooking("examination", in_election=False)
        },
        "unchecked-copied": {"engine": statements.CopiesUnchecked},
    }.items()
}
"""Mutants that only the seeds with checked statements detect."""

SURROUNDINGS: dict[str, dict[str, Any]] = {"sent-swap-given-up": {"client": cluster.DelaysSwaps}}
"""Parts without a bug that bring a mutant's to light. The run without the mutant has them too."""

MUTANTS: dict[str, Assembly] = {
    # Disks
    "vote-not-persisted": with_store(files=store.ForgetsVotes),
    "ack-before-fsync": with_parts(disk=store.AnswersBeforeFsync),
    "fsync-failure-ignored": with_parts(disk=store.IgnoresFailedFsync),
    "rot-served": with_store(files=store.ServesRot),
    "wiped-voter-returns": with_store(files=store.KeepsItsName),
    # Raft
    "commit-by-old-term": with_store(raft=store.RaftThatCountsOldTerms),
    "read-before-no-op": with_store(raft=store.RaftThatReadsAtOnce),
    "read-without-a-round": with_store(raft=store.RaftThatReadsWithoutARound),
    "cut-by-a-late-duplicate": with_store(raft=store.RaftCutByDuplicates),
    "votes-for-anybody": with_store(raft=store.RaftThatVotesForAnybody),
    "votes-for-the-longest": with_store(raft=store.RaftThatVotesForTheLongest),
    "leader-counts-unsynced": with_store(raft=store.RaftThatCountsUnsynced),
    "applied-unsynced": with_store(raft=raft.RaftThatAppliesUnsynced),
    "durable-by-what-was-replaced": with_store(raft=raft.RaftThatTrustsReplacedEntries),
    "install-forgotten": with_store(raft=raft.RaftThatForgetsItsInstall),
    "heartbeat-commits-all": with_store(raft=raft.RaftThatTellsAllOfTheCommit),
    "snapshot-voids-nothing": with_store(raft=raft.RaftThatKeepsItsLog),
    "vote-forgotten": with_store(raft=raft.RaftThatForgetsItsVote),
    "votes-twice": with_store(raft=raft.RaftThatVotesAgain),
    **{name: with_store(raft=mutant) for name, mutant in membership.RAFTS.items()},
    # Store state, clients and leases
    "renewal-from-memory": with_store(member=store.RenewsFromMemory),
    "retry-applied-twice": with_store(member=store.member_with(store.ForgetsAnswers)),
    "answer-forgotten-early": with_store(member=store.member_with(store.ForgetsOneEarly)),
    "snapshot-without-answers": with_store(member=store.member_with(store.FreezesNoAnswers)),
    "given-up-and-carried-out": with_store(member=store.member_with(raft.PassesBelowTheFloor)),
    "snapshot-without-floor": with_store(member=store.member_with(raft.FreezesNoFloor)),
    "key-of-an-old-lease": with_store(member=raft.MemberThatKeepsKeys),
    "lease-cut-by-new-leader": with_store(member=store.CutsLeases),
    "lease-cut-by-restart": with_store(member=store.CutsLeasesAfterRestarts),
    "heartbeat-names-no-lease": with_store(member=stalls.NamesNoLease),
    "watch-skips": with_parts(client=store.SkippingClient),
    "lease-from-the-reply": with_parts(holding=store.TrustsTheReply),
    "fence-after-the-lease": with_parts(holding=store.HoldsTooLong),
    # Planner
    "stale-seal-counted": with_parts(agent=cluster.CountsStaleSeals),
    "shrunk-before-marker": with_parts(agent=cluster.ShrinksBeforeTheMarker),
    "opened-before-row": with_parts(agent=cluster.OpensBeforeTheRow),
    "sealed-one-too-few": with_parts(agent=cluster.SealsOneTooFew),
    "degraded-before-recorded": with_parts(agent=cluster.DegradesFirst),
    "sent-swap-given-up": with_parts(
        agent=cluster.GivesUpSentSwaps, **SURROUNDINGS["sent-swap-given-up"]
    ),
    "broken-applier-acks": with_parts(agent=cluster.HidesABrokenApplier),
    "offer-with-writes-enabled": with_parts(agent=cluster.OpenOfferer),
    "row-not-awaited": with_parts(agent=cluster.CountsAttached),
    "ack-for-a-former-life": with_parts(agent=cluster.AcknowledgesForItsFormerLife),
    "marker-not-awaited": with_parts(agent=cluster.SwapsBeforeTheMarker),
    "taken-over-early": with_parts(agent=cluster.TakesOverEarly),
    "degraded-for-lossy": with_parts(agent=cluster.TakesDegradedForLossy),
    "leads-without-its-data": with_parts(agent=cluster.LeadsWithoutItsData),
    "waits-for-the-dead": with_parts(agent=cluster.WaitsForTheDead),
    # Stale or premature information
    "admitted-by-an-old-word": with_parts(agent=late.AdmitsByAnOldWord),
    "admitted-while-loud": with_parts(agent=late.AdmitsTheLoud),
    "opened-to-the-loud": with_parts(agent=late.OpensToTheLoud),
    "raised-in-the-record-first": with_parts(agent=late.RaisesTheRecordFirst),
    "ranked-by-applied": with_parts(agent=late.RanksByApplied),
    "says-what-it-has-heard": with_parts(agent=late.SaysWhatItHasHeard),
    "seal-tells-the-view": with_parts(agent=late.SealsByTheView),
    "listing-removes-nothing": with_parts(agent=late.BelievesInTheDeparted),
    "offer-left-standing": with_parts(agent=late.LeavesOffersStanding),
    "lowered-before-recorded": with_parts(agent=late.LowersFirst),
    "adoption-from-the-reply": with_parts(holding=late.AdoptsFromTheReply),
    "opened-before-withdrawn": with_parts(agent=late.HastyOfferer),
    # Executor and transaction conditions
    "adoption-settles-nothing": with_parts(agent=cluster.UnsettledAdopter),
    "adoption-on-trust": with_parts(holding=cluster.AdoptsOnTrust),
    "lease-before-the-page": with_parts(agent=cluster.EarlyReleaser),
    "swap-after-its-lease": with_parts(client=cluster.SwapsAfterItsLease),
    "swap-whatever-stands": with_parts(client=cluster.SwapsWhateverStands),
    "offer-after-its-request": with_parts(client=cluster.OffersAfterTheRequest),
    # Restore in place
    "discarded-data-kept": with_parts(agent=restore.KeepsDiscardedData),
    "switch-missed": with_parts(agent=restore.MissesTheSwitch),
    "reopened-after-the-stop": with_parts(agent=restore.ReopensAfterTheStop),
    # Database
    "silent-while-locked-out": with_parts(engine=server.SilentWhileLockedOut),
    "ack-before-recorded": with_parts(engine=server.AcknowledgesUnrecorded),
    "epoch-not-checked": with_parts(engine=server.NeverRefuses),
    "follower-returns": with_parts(engine=server.ReturnsToItsPrimary),
    "seal-before-note": with_parts(engine=server.PublishesBeforeTheNote),
    "says-less-than-before": with_parts(engine=server.SaysLessThanBefore),
    "relay-log-thrown-away": with_parts(engine=server.ThrowsRelayLogAway),
    "sequence-without-epoch": with_parts(engine=server.ShipsBySequence),
    "excluded-not-detached": with_parts(engine=server.LocksAndKeepsReceivers),
    "wiped-behind-old-seal": with_parts(engine=server.WipesWithoutANewName),
    "cut-off-in-name": with_parts(engine=server.ExcludesInName),
    # Guard
    "passes-after-deadline": with_parts(page=server.PassesAfterTheDeadline),
    "page-of-the-last-boot": with_parts(page=server.StaysAfterBoot),
    "second-win-releases": with_parts(guard=server.ClosesAndLetsLive),
    **SQLITE,
    **DAMAGE,
    **PARTIAL,
    **FORKS,
    **STALLS,
    **STATEMENTS,
}


def engine_of(name: str) -> EngineName:
    return "sqlite" if name in SQLITE else "mariadb"


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the search for one mutant."""

    name: str
    seed: int | None = None
    invariant: str = ""
    at_s: float = 0.0
    cpu_s: float = 0.0
    tried: int = 0

    def __str__(self) -> str:
        if self.seed is None:
            return f"{self.name:<26} NOT FOUND in {self.tried} seeds, {self.cpu_s:.1f} CPU s"
        return (
            f"{self.name:<26} seed {self.seed:<5} at {self.at_s:7.2f} s  {self.invariant:<32}"
            f" {self.tried} seeds, {self.cpu_s:.1f} CPU s"
        )


def next_seeds(so_far: Found, *, first_seed: int | None, seeds: int) -> Sequence[int]:
    """Return the next batch of seeds: from `first_seed`, or else the likeliest ones first."""
    tried, count = so_far.tried, min(SEEDS_AT_ONCE, seeds - so_far.tried)
    if first_seed is not None:
        return range(first_seed + tried, first_seed + tried + count)
    if tried == 0 and so_far.name in FOUND_AT:
        return (FOUND_AT[so_far.name],)
    return [*similar_seeds(so_far.name), *range(1, seeds + 1)][tried : tried + count]


@cache
def similar_seeds(name: str) -> list[int]:
    """Return the known seed, and later ones with the same faults, nodes and policy."""
    if name not in FOUND_AT:
        return []

    def kind(seed: int) -> object:
        setup = draw(seed, engine_of(name))
        faults = [fault for fault, _ in setup.faults]
        return faults, setup.nodes, setup.data_nodes, setup.policy.acks, setup.policy.on_timeout

    first = FOUND_AT[name]
    wanted = kind(first)
    similar = (seed for seed in range(first, first + SIMILAR_WITHIN) if kind(seed) == wanted)
    return list(islice(similar, SIMILAR_MAX))


def hunt(name: str, seeds: Sequence[int]) -> Found:
    """Run seeds until one breaks an invariant that holds for this seed without the bug."""
    began_s, engine = time.process_time(), engine_of(name)
    for tried, seed in enumerate(seeds, 1):
        verdict = run_seed(seed, DURATION_S, engine=engine, assembly=MUTANTS[name])
        without = with_parts(**SURROUNDINGS.get(name, {}))
        if (
            verdict.broken
            and not run_seed(seed, DURATION_S, engine=engine, assembly=without).broken
        ):
            return Found(
                name=name,
                seed=seed,
                invariant=verdict.broken.name,
                at_s=verdict.at_s,
                cpu_s=time.process_time() - began_s,
                tried=tried,
            )
    return Found(name=name, seed=None, cpu_s=time.process_time() - began_s, tried=len(seeds))


def hunts(
    wanted: dict[str, Found], *, first_seed: int | None, seeds: int, workers: int
) -> Iterator[Found]:
    """Search in small batches, taking the mutants in turn so that easy ones are reported early.

    A search ends on detection or after `seeds` seeds. Results are cumulative.
    """
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(workers, mp_context=context) as pool:
        running: dict[Future[Found], Found] = {}

        def go_on(so_far: Found) -> None:
            following = next_seeds(so_far, first_seed=first_seed, seeds=seeds)
            running[pool.submit(hunt, so_far.name, following)] = so_far

        for each in wanted.values():
            if each.tried < seeds:
                go_on(each)
        while running:
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                result = future.result()
                so_far = running.pop(future)
                result = msgspec.structs.replace(
                    result, tried=so_far.tried + result.tried, cpu_s=so_far.cpu_s + result.cpu_s
                )
                if result.seed is None and result.tried < seeds:
                    go_on(result)
                yield result


def known(resume: Path | None) -> dict[str, Found]:
    """Load the results of an earlier run, by mutant name."""
    if resume is None or not resume.exists():
        return {}
    lines = resume.read_bytes().splitlines()
    return {each.name: each for each in (msgspec.json.decode(line, type=Found) for line in lines)}


def options_of() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--only", action="append", default=[], help="a mutant to run; repeatable")
    parser.add_argument("--seeds", type=int, default=SEEDS_MAX)
    parser.add_argument("--first-seed", type=int, help="start here, ignoring the known seeds")
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--resume", type=Path, help="save results to this file and resume from it")
    options = parser.parse_args()
    options.names = [*options.names, *options.only] or list(MUTANTS)
    unknown = [name for name in options.names if name not in MUTANTS]
    if unknown:
        parser.error(f"no such mutant: {', '.join(unknown)}; there are {', '.join(MUTANTS)}")
    return options


def main() -> int:
    options = options_of()
    earlier = known(options.resume)
    results = {name: earlier.get(name, Found(name=name)) for name in options.names}
    for each in results.values():
        if each.seed is not None:
            sys.stdout.write(f"{each} (found before)\n")
    wanted = {name: each for name, each in results.items() if each.seed is None}
    for result in hunts(
        wanted, first_seed=options.first_seed, seeds=options.seeds, workers=options.workers
    ):
        results[result.name] = result
        if result.seed is not None or result.tried >= options.seeds:
            sys.stdout.write(f"{result}\n")
            sys.stdout.flush()
        if options.resume is not None:
            with options.resume.open("ab") as file:
                file.write(msgspec.json.encode(result) + b"\n")
    caught = sum(1 for each in results.values() if each.seed is not None)
    sys.stdout.write(f"{caught} of {len(results)} found\n")
    return 0 if caught == len(results) else 1


if __name__ == "__main__":
    sys.exit(main())
