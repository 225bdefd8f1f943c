"""Rejoining: diverged transactions are detected, saved and undone."""

from collections.abc import Callable
from pathlib import Path

import pytest
from tests.conformance.engine.conftest import Scene
from tests.conformance.engine.harness import A, Answer, B, C
from tests.conformance.engine.stage import Stage, cancelled

from primacy.engines.api import Diverged, ServerState
from primacy.errors import Conflict

Run = Callable[[Scene], None]


async def unacknowledged(stage: Stage) -> int:
    """Kill `a` with a commit that the sealed replicas can never acknowledge."""
    await stage.ready()
    await stage.write(A)
    await stage.caught_up(A, B, C)
    epoch = stage.next_epoch()
    for node in (B, C):
        await stage[node].seal(epoch)
    async with stage.writing(A) as (row, answer):
        await stage.crash(A)
        assert await answer is not Answer.ACKNOWLEDGED
    return row


async def asynchronous(stage: Stage, *statements: str, rows: int = 3) -> list[int]:
    """Commit unreplicated writes on `a`, kill it and promote `b`."""
    await stage.ready()
    await stage.lead(A, B, C, acks=0)
    await stage.write(A)
    await stage.caught_up(A, B, C)
    epoch = stage.next_epoch()
    for node in (B, C):
        await stage[node].seal(epoch)
    lost = [await stage.write(A, is_promised=False) for _ in range(rows)]
    for statement in statements:
        await stage.harness.change(A, statement)
    await stage[A].beat()
    await stage[A].kill()
    await stage.fail_over(B, C)
    await stage.write(B)
    return lost


def test_unacknowledged_commit_is_counted_saved_and_truncated(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        if not stage.can_rewind:
            pytest.skip("this engine clones a diverged node")
        lost = await unacknowledged(stage)
        await stage.fail_over(B, C)
        await stage.write(B)
        with pytest.raises(Conflict):
            await stage[B].save_diverged(stage.branches)  # The server is running.
        found = await stage.save_diverged(A)
        assert (found.count, found.own_count, found.is_certain) == (1, 0, True)
        assert found.epoch == stage.epoch
        assert found.parts_at == stage.branches[-1].first_sequence
        assert "" not in (found.ident, found.first, found.last)
        assert len(found.tables) == 1
        saved = Path(found.path).read_text(errors="replace")
        assert ("desc: INSERT" if stage.is_physical else str(lost)) in saved
        assert await stage.save_diverged(A) == found, "called again"
        assert (await stage.seen(A)).state is ServerState.STOPPED

        assert not (await stage.seen(A)).is_cut
        await stage[A].start(as_primary=False)
        if stage.is_physical:
            await stage.rejoin(A, found)
        seen = await stage.seen(A)
        assert seen.is_cut, "it may not lead by right of its own record any more"
        assert seen.is_read_only
        assert lost not in await stage.harness.read(A)
        await stage.attach(B, A)
        assert lost not in await stage.equal(B, A, C)
        assert (await stage.seen(A)).replication.error is None

        await stage.hand_over(B, A, C)
        assert not (await stage.seen(A)).is_cut, "it has led since"
        await stage.write(A)
        await stage.equal(A, B, C)
        await stage[B].kill()
        assert (await stage.save_diverged(B)).count == 0, "an old primary with nothing of its own"
        await stage.rejoin(B, Diverged())
        await stage.equal(A, B, C)

    run(scene)


def test_reelected_primary_keeps_unacknowledged_commit(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        kept = await unacknowledged(stage)
        sealed = await stage[A].seal(stage.epoch)
        assert sealed.received > (await stage.end(B)), "its log is read while it is down, or up"
        await stage[A].start(as_primary=True)
        seen = await stage.seen(A)
        assert not seen.is_cut
        assert seen.received == sealed.received
        assert seen.is_read_only
        assert seen.sending.waiting_commits == 0
        await stage.begin(A)
        await stage.attach(A, B, C)
        await stage.open(A)
        await stage.write(A)
        assert kept in await stage.equal(A, B, C)

    run(scene)


def test_waiting_commit_on_stale_primary_does_not_block_its_agent(run: Run) -> None:
    """The new primary has the commit that still waits on the old one, so the logs agree."""

    async def scene(stage: Stage) -> None:
        await stage.ready()
        await stage.attach(A, B, C, acknowledge=False)
        async with stage.writing(A) as (row, answer):
            await stage.caught_up(A, B, C)
            await stage.fail_over(B, C)
            try:
                await stage.attach(B, A)
            except Conflict:
                assert not answer.done()
                await stage[A].kill()
                await stage.rejoin(A, await stage.save_diverged(A))
            assert await answer is not Answer.ACKNOWLEDGED
        assert row in await stage.equal(B, A, C)

    run(scene)


def test_unreplicated_commits_are_saved_and_rewound(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        if not stage.can_rewind:
            pytest.skip("this engine clones a diverged node")
        rows = await asynchronous(stage, "DELETE FROM {t} WHERE id % 2 = 0")
        found = await stage.save_diverged(A)
        assert (found.count, found.own_count, found.obstacle) == (5, 1, "")
        assert found.is_reversible
        files = [path for path in Path(found.path).parent.rglob("*") if path.is_file()]
        saved = "".join(path.read_text(errors="replace") for path in files)
        if stage.is_physical:
            assert saved.count("desc: INSERT_LEAF") == len(rows)
        else:
            assert all(str(row) in saved for row in rows)
        async with stage.harness.serving(B):
            await stage.rejoin(A, found)
        seen = await stage.seen(A)
        assert seen.is_cut
        assert not seen.is_torn
        assert not set(rows) & set(await stage.equal(B, A, C))
        await stage[A].kill()
        assert (await stage.save_diverged(A)).count == 0, "nothing is left of it"
        await stage.rejoin(A, Diverged())
        await stage.write(B)
        await stage.equal(B, A, C)

    run(scene)


def test_internal_rows_are_rewound_but_not_counted_as_lost(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        await asynchronous(stage, rows=0)
        found = await stage.save_diverged(A)
        assert (found.count, found.own_count, found.tables) == (1, 1, ())
        async with stage.harness.serving(B):
            await stage.rejoin(A, found)
        assert not (await stage.seen(A)).is_torn
        await stage.equal(B, A, C)

    run(scene)


def test_irreversible_change_refuses_rewind_and_node_is_cloned(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        rows = await asynchronous(stage, "ALTER TABLE {t} ADD COLUMN more INT")
        found = await stage.save_diverged(A)
        assert found.count == 5
        if stage.is_physical:  # Pages can be rewound whatever changed them.
            await stage.rejoin(A, found)
            assert not set(rows) & set(await stage.equal(B, A, C))
            return
        assert not found.is_reversible
        assert found.obstacle
        await stage[A].start(as_primary=False)
        assert await stage.is_parted(B, A)
        seen = await stage.seen(A)
        assert seen.replication.is_diverged
        assert seen.replication.error
        assert seen.replication.upstream == B
        assert not seen.replication.is_receiving
        async with stage.harness.serving(B):
            with pytest.raises(Conflict):
                await stage[A].rewind(found, B, stage.epoch)
            assert not (await stage.seen(A)).is_torn
            await stage[A].clone(B, lambda _: None)
        await stage[A].start(as_primary=False)
        await stage.attach(B, A)
        await stage.write(B)
        assert not set(rows) & set(await stage.equal(B, A, C))

    run(scene)


@pytest.mark.parametrize("after_s", [0.01, 0.1])
def test_cancelled_rewind_can_be_retried_or_marks_node_as_torn(run: Run, after_s: float) -> None:
    async def scene(stage: Stage) -> None:
        if not stage.can_rewind:
            pytest.skip("this engine clones a diverged node")
        rows = await asynchronous(stage)
        found = await stage.save_diverged(A)
        await stage[A].start(as_primary=False)
        async with stage.harness.serving(B):
            await cancelled(lambda: stage[A].rewind(found, B, stage.epoch), after_s)
            if (await stage.seen(A)).is_torn:
                for call in (stage.attach(B, A), stage[A].seal(stage.next_epoch())):
                    with pytest.raises(Conflict):
                        await call
                return  # Only a clone can repair this node.
            await stage.up(A)
            if await stage.is_parted(B, A):
                await stage[A].rewind(found, B, stage.epoch)
                await stage.attach(B, A)
        assert not set(rows) & set(await stage.equal(B, A, C))

    run(scene)


def test_replica_ahead_of_new_primary_has_diverged(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        await stage.ready()
        await stage.lead(A, B, C, acks=0)
        await stage.caught_up(A, B, C)
        await stage[A].exclude(B)
        row = await stage.write(A, is_promised=False)
        await stage.caught_up(A, C)
        await stage[A].kill()
        await stage.fail_over(B, acks=0)
        await stage.write(B)
        assert await stage.is_parted(B, C, acknowledge=False)
        assert (await stage.seen(C)).replication.is_diverged
        await stage[C].kill()
        found = await stage.save_diverged(C)
        assert (found.count, found.is_certain) == (1, True)
        async with stage.harness.serving(B):
            await stage.rejoin(C, found)
        assert row not in await stage.equal(B, C)

    run(scene)


def test_stopped_replica_has_no_diverged_transactions(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        await stage.ready()
        await stage.write(A)
        await stage.caught_up(A, B, C)
        for end in (stage[B].stop, stage[C].kill):
            await end()
        await stage.lead(A, acks=0)
        for node in (B, C):
            found = await stage.save_diverged(node)
            assert (found.count, found.is_certain, found.path) == (0, True, "")
            await stage.rejoin(node, found)
            assert not (await stage.seen(node)).is_cut
        await stage[A].set_acks(1)
        await stage.write(A)
        await stage.equal(A, B, C)

    run(scene)
