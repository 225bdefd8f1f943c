"""Commands get the same results and error classes over HTTP as through the store."""

import asyncio
import http.server
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.integration.web.both_ways import by_http, by_store
from tests.integration.web.conftest import (
    TOKEN,
    WITHIN_S,
    Served,
    serving,
)
from tests.integration.web.fake_cluster import cluster_that_obeys
from tests.ports import free_ports

from primacy.cli.access import HttpAccess
from primacy.cli.main import exit_code_of
from primacy.cli.remote import ApiClient
from primacy.cluster.control import bodies, operations
from primacy.coordination.api import Put, Txn
from primacy.errors import (
    Conflict,
    NotFound,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)
from primacy.model import Epoch, NodeId
from primacy.replication.records import (
    DECISIONS_PREFIX,
    HISTORY_PREFIX,
    SWITCHOVER_KEY,
    Decision,
    HistoryRecord,
    encoded,
    epoch_key,
)


async def _remembers(served: Served) -> None:
    history = HistoryRecord(
        epoch=Epoch(3),
        node=NodeId("a"),
        kind="failover",
        reason="sealed",
        steps_s={"sealing": 0.25},
        wall_s=1_800_000_000.0,
        accepted_loss=(NodeId("b"),),
    )
    decision = Decision(
        node=NodeId("a"), number=7, action="Wait", reason="well", epoch=Epoch(3), wall_s=1.0
    )
    await served.store.txn(
        Txn(
            then=(
                Put(epoch_key(HISTORY_PREFIX, Epoch(3)), encoded(history)),
                Put(f"{DECISIONS_PREFIX}a/0007", encoded(decision)),
            )
        )
    )


async def test_http_and_store_give_same_results(served: Served) -> None:
    await _remembers(served)
    ways = (by_http(served), by_store(served))
    for over_http, from_store in (
        [await way.call(operations.HISTORY, bodies.HistoryQuery(limit=20)) for way in ways],
        [
            await way.call(operations.DECISIONS, bodies.DecisionsQuery(last=5, node=None))
            for way in ways
        ],
        [
            await way.call(operations.DECISIONS, bodies.DecisionsQuery(last=5, node="b"))
            for way in ways
        ],
        [await way.call(operations.STATUS, bodies.EmptyQuery()) for way in ways],
    ):
        assert over_http == from_store
    with cluster_that_obeys(served.store):
        for way in ways:
            done = await way.call(
                operations.SWITCHOVER, bodies.SwitchoverBody(to="b", timeout_s=20.0)
            )
            assert done.detail == "b is primary of epoch 6"
            done = await way.call(
                operations.FAILOVER,
                bodies.FailoverBody(nodes=["a"], accept_loss=True, timeout_s=20.0),
            )
            assert done.is_done


async def test_http_and_store_give_same_errors(served: Served) -> None:
    await served.store.txn(Txn(then=(Put(SWITCHOVER_KEY, b"another"),)))
    for way in (by_http(served), by_store(served)):
        with pytest.raises(Rejected, match="no node 'z'"):
            await way.call(operations.SWITCHOVER, bodies.SwitchoverBody(to="z", timeout_s=5.0))
        with pytest.raises(Rejected, match="may exist only on a"):
            await way.call(
                operations.FAILOVER,
                bodies.FailoverBody(nodes=["a"], accept_loss=False, timeout_s=5.0),
            )
        with pytest.raises(Conflict, match="under way"):
            await way.call(operations.SWITCHOVER, bodies.SwitchoverBody(to=None, timeout_s=5.0))
    with pytest.raises(NotFound):
        await by_store(served).call(operations.DECISIONS, bodies.DecisionsQuery(last=1, node="z"))


def test_wrong_token_is_an_input_error(tmp_path: Path) -> None:
    with serving(tmp_path, token=TOKEN) as served:
        with pytest.raises(Rejected, match="needs the API token"):
            asyncio.run(by_http(served).call(operations.PAUSE, bodies.PauseBody(reason="")))
        with pytest.raises(Rejected, match="the token is wrong"):
            asyncio.run(
                by_http(served, "x" * 20).call(operations.PAUSE, bodies.PauseBody(reason=""))
            )
        assert asyncio.run(
            by_http(served, TOKEN).call(operations.PAUSE, bodies.PauseBody(reason=""))
        ).is_done


def test_unreachable_api_means_request_was_not_sent() -> None:
    way = HttpAccess(ApiClient(f"http://127.0.0.1:{free_ports(1)[0]}"))
    with pytest.raises(Unavailable, match="does not answer"):
        asyncio.run(way.call(operations.RESUME, bodies.ResumeBody()))


@contextmanager
def stranger(status: int, body: bytes, location: str = "") -> Iterator[str]:
    """Run a foreign HTTP server with a fixed response. An empty body closes the connection."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._answer()

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self._answer()

        def _answer(self) -> None:
            if body:
                self.send_response(status)
                self.send_header("Location", location)
                self.end_headers()
                self.wfile.write(body)
            self.close_connection = True

        def log_message(self, *_arguments: object) -> None:
            """Suppress request logging."""

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join(WITHIN_S)


PROBLEM = b'{"error": "said so", "hint": "Do this."}'

STRANGE: dict[str, tuple[int, bytes, type[PrimacyError], str]] = {
    "an answer that is no answer": (200, b"<html>", Rejected, "not a valid DoneAnswer"),
    "taken up, its end not seen": (202, PROBLEM, OutcomeUnknown, "said so"),
    "refused by the cluster": (409, PROBLEM, Conflict, "said so"),
    "another protocol": (1, b"\x82", Rejected, "does not speak HTTP"),
    "a wrong request": (400, PROBLEM, Rejected, "said so"),
    "no majority": (503, PROBLEM, Unavailable, "said so"),
    "a proxy's own page": (502, b"<html>", OutcomeUnknown, "answered 502"),
    "a connection that is cut": (0, b"", OutcomeUnknown, "was lost"),
}


@pytest.mark.parametrize(("status", "body", "kind", "says"), STRANGE.values(), ids=STRANGE)
def test_foreign_response_maps_to_error_class(
    status: int, body: bytes, kind: type[PrimacyError], says: str
) -> None:
    with stranger(status, body) as url, pytest.raises(kind, match=says):
        asyncio.run(HttpAccess(ApiClient(url)).call(operations.RESUME, bodies.ResumeBody()))


def test_token_reaches_neither_a_web_proxy_nor_the_target_of_a_redirect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with stranger(409, PROBLEM) as other, stranger(302, b"<html>", other) as url:
        monkeypatch.setenv("http_proxy", other)
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(Rejected, match="answered 302, and redirects are not followed"):
            ApiClient(url, TOKEN).get("/status", {}, dict)


WRONG_LINES: dict[str, tuple[list[str], str]] = {
    "no address": (["status", "--api", "10.0.0.1"], "not an HTTP URL"),
    "another scheme": (["status", "--api", "ftp://10.0.0.1"], "not an HTTP URL"),
    "a token that is not there": (
        ["resume", "--api", "http://127.0.0.1:1", "--token-file", "/nonexistent"],
        "No such file",
    ),
}


@pytest.mark.parametrize(("line", "says"), WRONG_LINES.values(), ids=WRONG_LINES)
def test_invalid_command_line_is_rejected(
    line: list[str], says: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert exit_code_of(line) == 2
    assert says in capfd.readouterr().err


def test_a_token_that_others_may_read_is_refused(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "token"
    file.write_text(TOKEN)
    file.chmod(0o644)
    line = ["resume", "--api", "http://127.0.0.1:1", "--token-file", str(file)]
    assert exit_code_of(line) == 2
    assert "others may read it (mode 0644)" in capfd.readouterr().err
