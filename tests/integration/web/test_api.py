"""The HTTP API: status codes, bodies, limits and authorisation."""

import asyncio
import socket
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.integration.web.conftest import (
    TOKEN,
    WITHIN_S,
    Said,
    Served,
    open_page,
    serving,
)
from tests.integration.web.fake_cluster import cluster_that_obeys
from tests.polling import until

from primacy.clock import SystemClock
from primacy.coordination.api import StoreStatus
from primacy.coordination.memory import MemoryStore
from primacy.replication.records import FAILOVER_KEY, PAUSE_KEY, SWITCHOVER_KEY, SwitchoverRequest
from primacy.web.connection_limits import CONNECTIONS_MAX
from primacy.web.exchange import BODY_BYTES_MAX
from primacy.web.health import PATHS
from primacy.web.rate_limit import REQUESTS_PER_S_MAX

NO_BODY = ("HEAD", "OPTIONS")


# ---- health


def test_primary_check_depends_only_on_deadline_page(served: Served) -> None:
    assert served.ask("/primary").status == 503  # No page yet.
    with open_page(served.page, left_s=600.0) as writer:
        for path in ("/", "/primary", "/read-write", "/leader", "/master", "/read-only"):
            said = served.ask(path)
            assert (said.status, said.json()["is_ok"]) == (200, True), path
        writer.close(5)
        said = served.ask("/primary")
    assert said.status == 503
    assert said.json()["reason"] == "this node is a replica"


def test_primary_check_fails_at_deadline_without_page_update(served: Served) -> None:
    with open_page(served.page, left_s=0.5):
        until(lambda: served.ask("/primary").status == 503, "the deadline passes")
        assert served.ask("/primary").json()["reason"] == "the lease's deadline has passed"


@pytest.mark.parametrize("method", NO_BODY)
def test_a_check_without_a_body_has_the_same_code(served: Served, method: str) -> None:
    for path in PATHS:
        said = served.ask(path, method=method)
        assert said.status == served.ask(path).status, path
        assert said.body == b""


def test_invalid_lag_or_mode_is_rejected(served: Served) -> None:
    assert served.ask("/replica?lag=soon").status == 400
    assert served.ask("/replica?mode=both").status == 400
    assert served.ask("/replica?lag=10MB").status == 503


def test_malformed_host_header_does_not_change_response(served: Served) -> None:
    for name in ("[", "x:y:z", "::", "a b", "http://"):
        for path, status in (("/primary", 503), ("/status", 200), ("/status/", 404)):
            assert served.ask(path, headers={"Host": name}).status == status, (name, path)


# ---- reading


def test_status_history_and_decisions_of_an_empty_store(served: Served) -> None:
    status = served.ask("/status")
    assert status.status == 200
    assert status.json()["cluster"] == "shop"
    assert [each["node"] for each in status.json()["nodes"]] == ["a", "b", "w"]
    assert served.ask("/history").json() == {"epochs": [], "changes": []}
    assert served.ask("/decisions?node=a").json() == {"nodes": {"a": []}}


@pytest.mark.parametrize(
    "path",
    ["/history?limit=0", "/history?limit=1e3", "/history?limit=٣", "/history?limit=99999999999",
     "/decisions?last=-1"],
)  # fmt: skip
def test_invalid_query_is_rejected_with_hint(served: Served, path: str) -> None:
    said = served.ask(path.replace("٣", "%D9%A3"))
    assert said.status == 400
    assert set(said.json()) == {"error", "hint"}


def test_metrics_are_text_for_prometheus(served: Served) -> None:
    said = served.ask("/metrics")
    assert said.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert b'primacy_node_role{cluster="shop",node="a",role="replica"} 1.0' in said.body


class BusyMember(MemoryStore):
    """A member that is slow to report its status."""

    async def status(self) -> StoreStatus:
        await asyncio.sleep(0.1)
        return await super().status()


def test_concurrent_scrapes_get_same_metrics(tmp_path: Path) -> None:
    """The second scrape must not get stale or empty metrics."""
    said: list[Said] = []
    with serving(tmp_path, member=BusyMember(SystemClock())) as served:
        scrapes = [
            threading.Thread(target=lambda: said.append(served.ask("/metrics"))) for _ in range(4)
        ]
        for each in scrapes:
            each.start()
        for each in scrapes:
            each.join(WITHIN_S)
    assert len(said) == 4
    assert all(b"primacy_node_accepts_writes{" in each.body for each in said)


def test_openapi_document_lists_every_path(served: Served) -> None:
    document = served.ask("/openapi.json").json()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            if method == "post":
                continue
            needs = [each for each in operation.get("parameters", ()) if each.get("required")]
            right = (400,) if needs else (404,) if path in ("/shards", "/logs") else (200, 503)
            assert served.ask(path, method=method.upper()).status in right, path
    assert served.ask("/nowhere").status == 404
    assert served.ask("/status", method="DELETE").status == 405


# ---- requests


def test_a_switchover_is_answered_when_it_has_ended(served: Served) -> None:
    with cluster_that_obeys(served.store) as taken:
        said = served.post("/switchover", {"to": "b"})
    assert said.status == 200
    assert said.json() == {
        "is_changed": True,
        "is_done": True,
        "detail": "b is primary of epoch 6",
        "request": taken[0].request_id,
    }
    assert isinstance(taken[0], SwitchoverRequest)
    assert taken[0].target == "b"


def test_unaccepted_switchover_conflicts_and_is_withdrawn(
    served: Served,
) -> None:
    said = served.post("/switchover", {"timeout_s": 1})
    assert said.status == 409
    assert "withdrawn" in said.json()["error"]
    assert asyncio.run(served.store.range(SWITCHOVER_KEY)).items == ()


def test_pause_and_resume(served: Served) -> None:
    assert served.post("/pause", {"reason": "disks"}).json()["is_done"] is True
    assert served.ask("/status").json()["is_paused"] is True
    assert served.post("/resume", {}).status == 200
    assert asyncio.run(served.store.range(PAUSE_KEY)).items == ()


WRONG_BODIES: dict[str, tuple[str, object]] = {
    "no JSON": ("/pause", b"{"),
    "no UTF-8": ("/pause", b'{"reason": "\xff"}'),
    "a list": ("/pause", []),
    "an unknown key": ("/pause", {"why": "x"}),
    "a number for a text": ("/pause", {"reason": 1}),
    "a reason without end": ("/pause", {"reason": "x" * 501}),
    "a witness as target": ("/switchover", {"to": "w"}),
    "a time-out that is too long": ("/switchover", {"timeout_s": 1e9}),
    "a time-out that is no number": ("/switchover", b'{"timeout_s": NaN}'),
    "a loss that is not accepted": ("/failover", {"nodes": ["a"], "accept_loss": False}),
    "the loss of nobody": ("/failover", {"nodes": [], "accept_loss": True}),
    "a loss of which nothing is said": ("/failover", {"nodes": ["a"]}),
}


UNKNOWN: dict[str, object] = {
    "/switchover": {"to": "z"},
    "/failover": {"nodes": ["a", "z"], "accept_loss": True},
}


@pytest.mark.parametrize(("path", "body"), UNKNOWN.items(), ids=UNKNOWN)
def test_unknown_node_is_not_found(served: Served, path: str, body: object) -> None:
    said = served.post(path, body)
    assert said.status == 404
    assert said.json()["error"] == "there is no node 'z': the nodes are a, b, w"


@pytest.mark.parametrize(("path", "body"), WRONG_BODIES.values(), ids=WRONG_BODIES)
def test_a_wrong_body_is_refused(served: Served, path: str, body: object) -> None:
    said = served.post(path, body)
    assert said.status == 400, said.body
    assert set(said.json()) == {"error", "hint"}


def test_cross_site_request_is_rejected(served: Served) -> None:
    """These are the content types that a cross-site form or simple request can send."""
    for kind in ("text/plain", "application/x-www-form-urlencoded", "multipart/form-data"):
        said = served.ask("/resume", method="POST", body=b"{}", headers={"Content-Type": kind})
        assert said.status == 415


def test_dns_rebinding_request_is_rejected_without_token(served: Served) -> None:
    """Protects against DNS rebinding."""
    for name, status in (
        ("evil.example", 403),
        ("evil.example:7104", 403),
        ("127.0.0.1.evil.example", 403),
        ("[", 403),
        ("localhost:7104", 200),
        ("127.0.0.2", 200),
        ("[::1]:7104", 200),
    ):
        headers = {"Host": name}
        said = served.ask("/resume", method="POST", body={}, headers=headers)
        assert said.status == status, name


# ---- authorisation


CHANGES: dict[str, object] = {
    "/switchover": {},
    "/failover": {"nodes": ["a"], "accept_loss": True},
    "/pause": {},
    "/resume": {},
}


def test_without_the_token_no_change_is_made_and_everything_can_be_read(tmp_path: Path) -> None:
    with serving(tmp_path, token=TOKEN) as served:
        for path, body in CHANGES.items():
            for wrong in (None, "", "x" * len(TOKEN), TOKEN[:-1], TOKEN + "x", "Tökén"):
                headers = {} if wrong is None else {"Authorization": f"Bearer {wrong}"}
                said = served.ask(path, method="POST", body=body, headers=headers)
                assert said.status == 401, (path, wrong)
                assert said.headers["www-authenticate"] == "Bearer"
        for path in ("/status", "/history", "/decisions", "/metrics", "/openapi.json"):
            assert served.ask(path).status == 200
        assert asyncio.run(served.store.range("cluster/", is_prefix=True)).items == ()
        assert served.post("/pause", {}, token=TOKEN).status == 200
        assert [each.name for each in served.events if each.name == "api-refused"]


def test_changes_on_non_loopback_address_require_token(tmp_path: Path) -> None:
    with serving(tmp_path, is_loopback=False) as served:
        for path, body in CHANGES.items():
            said = served.post(path, body, token=TOKEN)
            assert said.status == 403
            assert "api.token_file" in said.json()["hint"]


# ---- limits


def test_a_body_that_is_too_long_is_refused_before_it_is_read(served: Served) -> None:
    said = served.post("/pause", b" " * (BODY_BYTES_MAX + 1))
    assert said.status == 413


def test_oversized_headers_are_rejected(served: Served) -> None:
    with served.connect() as line:
        line.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"x" * 40_000)
        assert line.recv(100).startswith(b"HTTP/1.1 400")


def test_slow_client_is_disconnected(served: Served) -> None:
    """Covers connections that send nothing, partial headers or a partial body."""
    head = "POST /pause HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    with served.connect() as late_body, served.connect() as quiet, served.connect() as late_head:
        late_body.sendall(f"{head}Content-Length: 10\r\n\r\n{{".encode())
        late_head.sendall(b"GET / HTTP/1.1\r\n")
        assert late_body.recv(100).startswith(b"HTTP/1.1 408")
        assert quiet.recv(100) == b""
        assert late_head.recv(100) == b""


def test_lingering_connections_do_not_block_health_checks(served: Served) -> None:
    """After its response, each client keeps sending an unread body, so it is never idle."""
    request = b"GET /openapi.json HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nx"
    with ExitStack() as stack:
        crowd = [stack.enter_context(served.connect()) for _ in range(CONNECTIONS_MAX)]
        for each in crowd:
            each.sendall(request)
            assert each.recv(100).startswith(b"HTTP/1.1 200")
        assert served.ask("/openapi.json").status == 200


def test_client_that_reads_nothing_is_disconnected(served: Served) -> None:
    """The client pipelines requests and reads no responses.

    Its receive window is full and it may not see the close, so the test checks the server's end.
    """
    with served.connect() as line:
        line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        line.settimeout(1.0)
        _, own_port = line.getsockname()
        with pytest.raises(OSError):  # noqa: PT011 - full for a second, or cut: either is right.
            _ask_for_ever(line)
        until(lambda: not is_connected(served.address.port, own_port), "the server has let it go")


def _ask_for_ever(line: socket.socket) -> None:
    while True:
        line.sendall(b"GET /openapi.json HTTP/1.1\r\nHost: x\r\n\r\n" * 100)


def is_connected(port: int, peer_port: int) -> bool:
    """Look up the connection's state in the kernel's TCP table."""
    rows = [row.split() for row in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any(
        (int(local[-4:], 16), int(remote[-4:], 16), state) == (port, peer_port, "01")
        for _, local, remote, state, *_ in rows
    )


def post_on(line: socket.socket, path: str, body: bytes) -> None:
    """Send a POST request without waiting for the response."""
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    line.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)


def is_standing(served: Served, key: str) -> bool:
    return bool(asyncio.run(served.store.range(key)).items)


def test_waiting_request_does_not_block_others(served: Served) -> None:
    with served.connect() as line:
        post_on(line, "/switchover", b'{"timeout_s": 600}')
        until(lambda: is_standing(served, SWITCHOVER_KEY), "the request stands")
        assert served.ask("/status").json()["switchover"] is not None
        assert served.post("/switchover", {}).status == 409


@pytest.mark.parametrize(
    ("path", "key", "body"),
    [
        ("/switchover", SWITCHOVER_KEY, b'{"timeout_s": 600}'),
        ("/failover", FAILOVER_KEY, b'{"nodes": ["b"], "accept_loss": true, "timeout_s": 600}'),
    ],
)
def test_request_is_withdrawn_when_client_disconnects(
    served: Served, path: str, key: str, body: bytes
) -> None:
    with served.connect() as line:
        post_on(line, path, body)
        until(lambda: is_standing(served, key), "the request stands")
    until(lambda: not is_standing(served, key), "it is withdrawn")


def test_abandoned_requests_do_not_delay_others(served: Served) -> None:
    """At 100 requests per second, the abandoned requests would take ten seconds."""
    for _ in range(10 * int(REQUESTS_PER_S_MAX)):
        with served.connect() as impatient:
            impatient.sendall(b"GET /replica HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    asked_s = time.monotonic()
    assert served.ask("/replica").status == 503
    assert time.monotonic() - asked_s < 5.0


def test_an_agent_that_stops_waits_for_no_request(tmp_path: Path) -> None:
    said: list[Said] = []

    def ask_in_vain() -> None:
        said.append(served.post("/switchover", {"timeout_s": 600}))

    with serving(tmp_path) as served:
        asked = threading.Thread(target=ask_in_vain)
        asked.start()
        until(lambda: is_standing(served, SWITCHOVER_KEY), "it stands")
    asked.join(WITHIN_S)
    assert [each.status for each in said] == [202]
    assert said[0].json()["error"] == "this agent is stopping"
    assert asyncio.run(served.store.range(SWITCHOVER_KEY)).items == ()


def test_port_in_use_is_reported_and_retried(tmp_path: Path) -> None:
    with serving(tmp_path, is_awaited=False) as served:
        until(lambda: "api-open" in served.names(), "it opens")
    with (
        socket.create_server((served.address.host, served.address.port)) as taken,
        serving(tmp_path, address=served.address, is_awaited=False) as late,
    ):
        until(lambda: "api-stopped" in late.names(), "it says that the port is taken")
        taken.close()
        until(lambda: "api-open" in late.names(), "it opens after all")
        assert late.ask("/openapi.json").status == 200


def test_an_oversized_head_is_refused_when_it_arrives_in_one_piece(served):
    assert served.ask("/status", headers={"X-Large": "x" * 17_000}).status == 431
    assert served.ask("/status", headers={"X-Large": "x" * 15_000}).status == 200


def test_patroni_quorum_paths_and_filters(served):
    with open_page(served.page, left_s=600):
        assert served.ask("/read-only-sync").status == 200
        assert served.ask("/read-only-quorum?replication_state=streaming").status == 200
        assert served.ask("/quorum").status == 503
        assert served.ask("/read-only?tag_dc=x").status == 400
        assert served.ask("/read-only?replication_state=x").status == 400
