"""Policies, diverged transactions, reinit and restarts, both over HTTP and through the store."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.integration.web.both_ways import by_http, by_store
from tests.integration.web.conftest import TOKEN, Served, serving
from tests.integration.web.fake_cluster import Asked, cluster_that_obeys

from primacy.cli.access import ClusterAccess
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.diverged import READABLE_NAME
from primacy.cluster.transactions import diverged_txn
from primacy.errors import Conflict, NotFound, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.records import DivergedRecord, NodeTask

WITHIN_S = 20.0


def saved(served: Served, folder: Path, ident: str = "a-2-5") -> None:
    """Write a divergence record and its readable file, as node a would."""
    (folder / READABLE_NAME).write_text("INSERT INTO shop.orders ...\n")
    record = DivergedRecord(
        ident=ident,
        node=NodeId("a"),
        epoch=Epoch(2),
        count=1,
        path=str(folder / "transactions.sql"),
        wall_s=5.0,
    )
    asyncio.run(served.store.txn(diverged_txn(record)))


@contextmanager
def both(served: Served) -> Iterator[tuple[tuple[ClusterAccess, ClusterAccess], list[Asked]]]:
    """Yield both ways to access a fake cluster, and the requests that it receives."""
    with cluster_that_obeys(served.store) as taken:
        yield (by_http(served), by_store(served)), taken


def test_policy_is_set_shown_and_reset_over_http_and_store(served: Served) -> None:
    with both(served) as (ways, _):
        for way in ways:
            assert (
                asyncio.run(way.call(operations.POLICY, bodies.EmptyQuery())).source
                == "configuration"
            )
            done = asyncio.run(
                way.call(
                    operations.SET_POLICY,
                    bodies.DurabilityBody(on_timeout="degrade", timeout_s=2.5, within_s=WITHIN_S),
                )
            )
            assert (done.on_timeout, done.timeout_s, done.is_in_force) == ("degrade", 2.5, True)
            shown = [
                asyncio.run(each.call(operations.POLICY, bodies.EmptyQuery())) for each in ways
            ]
            assert shown[0] == shown[1] == done
            reset = asyncio.run(
                way.call(operations.RESET_POLICY, bodies.DurabilityResetBody(within_s=WITHIN_S))
            )
            assert (reset.source, reset.is_in_force) == ("configuration", True)


def test_a_policy_that_is_not_in_force_in_time_stays_recorded(served: Served) -> None:
    """The cluster has no primary to apply it."""
    for way in (by_http(served), by_store(served)):
        with pytest.raises(OutcomeUnknown, match="did not take effect within 3 s"):
            asyncio.run(
                way.call(operations.SET_POLICY, bodies.DurabilityBody(acks=0, within_s=3.0))
            )
        assert asyncio.run(way.call(operations.POLICY, bodies.EmptyQuery())).acks == 0


def test_divergence_is_listed_shown_and_dismissed_over_http_and_store(
    served: Served, tmp_path: Path
) -> None:
    ways = (by_http(served), by_store(served))
    for way, ident in zip(ways, ("a-2-5", "a-3-7"), strict=True):
        saved(served, tmp_path, ident)
        assert ident in [
            each.id
            for each in asyncio.run(way.call(operations.DIVERGED, bodies.EmptyQuery())).diverged
        ]
        shown = asyncio.run(way.call(operations.DIVERGED_TEXT, bodies.DivergedQuery(id=ident)))
        assert (shown.facts.id, shown.text) == (ident, "INSERT INTO shop.orders ...\n")
        with pytest.raises(Rejected, match="there is no diverged entry 'x'"):
            asyncio.run(way.call(operations.DISMISS_DIVERGED, bodies.DismissBody(id="x")))
        assert [
            each.id
            for each in asyncio.run(
                way.call(operations.DISMISS_DIVERGED, bodies.DismissBody(id=ident))
            ).diverged
        ] == [ident]
        assert (
            asyncio.run(way.call(operations.DISMISS_DIVERGED, bodies.DismissBody(id=None))).diverged
            == []
        )


def test_diverged_rows_require_token(tmp_path: Path) -> None:
    with serving(tmp_path, token=TOKEN) as served:
        saved(served, tmp_path)
        assert served.ask("/diverged").status == 200
        assert served.ask("/diverged/show?id=a-2-5").status == 401
        bearer = {"Authorization": f"Bearer {TOKEN}"}
        assert served.ask("/diverged/show?id=a-2-5", headers=bearer).status == 200
        assert served.ask("/diverged/show?id=z", headers=bearer).status == 404
        assert served.ask("/diverged/show", headers=bearer).status == 400
        (tmp_path / READABLE_NAME).unlink()  # Only one host has the file.
        said = served.ask("/diverged/show?id=a-2-5", headers=bearer)
        assert said.status == 503
        assert "Node a saved it" in said.json()["hint"]


def test_reinit_works_over_http_and_store(served: Served) -> None:
    with both(served) as (ways, taken):
        for way in ways:
            with pytest.raises(Rejected, match="the data of b would be replaced"):
                asyncio.run(
                    way.call(
                        operations.REINIT,
                        bodies.ReinitBody(node="b", give_up_data=False, timeout_s=WITHIN_S),
                    )
                )
            done = asyncio.run(
                way.call(
                    operations.REINIT,
                    bodies.ReinitBody(node="b", give_up_data=True, timeout_s=WITHIN_S),
                )
            )
            assert done.is_done
            with pytest.raises(Rejected, match="a is the primary"):
                asyncio.run(
                    way.call(
                        operations.REINIT,
                        bodies.ReinitBody(node="a", give_up_data=True, timeout_s=WITHIN_S),
                    )
                )
    assert [(each.node, each.kind) for each in tasks_of(taken)] == [("b", "reinit")] * 2


def tasks_of(taken: list[Asked]) -> list[NodeTask]:
    return [each for each in taken if isinstance(each, NodeTask)]


@pytest.mark.parametrize("is_http", [True, False], ids=["over HTTP", "by the store"])
def test_a_rolling_restart_says_what_it_did(served: Served, *, is_http: bool) -> None:
    with both(served) as (ways, taken):
        way = ways[0] if is_http else ways[1]
        wish = bodies.RestartBody(node=None, databases=True, agents=False, timeout_s=WITHIN_S)
        with pytest.raises(Conflict, match="but only 0 replica"):
            asyncio.run(way.call(operations.RESTART, wish))
        asyncio.run(
            way.call(operations.SET_POLICY, bodies.DurabilityBody(acks=0, within_s=WITHIN_S))
        )
        done = asyncio.run(way.call(operations.RESTART, wish))
    assert [(each.node, each.parts) for each in done.restarted] == [
        ("b", ["restart-database"]),
        ("a", ["restart-database"]),
    ]
    assert (done.switched_to, done.is_done) == ("b", True)
    assert [type(each).__name__ for each in taken] == ["NodeTask", "SwitchoverRequest", "NodeTask"]


def test_agent_refuses_to_restart_itself_over_http(served: Served) -> None:
    """It could not report the outcome. It can restart other agents, including a witness's."""
    with both(served) as (ways, taken):
        for node in (None, "a"):
            wish = bodies.RestartBody(node=node, databases=False, agents=True, timeout_s=WITHIN_S)
            with pytest.raises(Rejected, match="a cannot restart itself"):
                asyncio.run(ways[0].call(operations.RESTART, wish))
        for node in ("b", "w"):
            wish = bodies.RestartBody(node=node, databases=False, agents=True, timeout_s=WITHIN_S)
            assert asyncio.run(ways[0].call(operations.RESTART, wish)).is_done
    assert [(each.node, each.kind) for each in tasks_of(taken)] == [
        ("b", "restart-agent"),
        ("w", "restart-agent"),
    ]


def test_restart_is_refused_when_nodes_have_never_reported(served: Served) -> None:
    """Nodes that have never reported are unhealthy, so no restart begins."""
    said = served.post("/restart", {"databases": True, "timeout_s": 1})
    assert said.status == 409
    assert said.json()["error"] == "cannot start the restart: no primary accepts writes"
    wish = bodies.RestartBody(node="z", databases=True, agents=False, timeout_s=1.0)
    with pytest.raises(NotFound):
        asyncio.run(by_store(served).call(operations.RESTART, wish))
    with pytest.raises(Unavailable, match="b has not reported yet"):
        asyncio.run(
            by_http(served).call(
                operations.REINIT, bodies.ReinitBody(node="b", give_up_data=True, timeout_s=1.0)
            )
        )
