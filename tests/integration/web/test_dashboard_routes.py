"""The dashboard's access rules and limits, on a real socket over the memory store."""

import select
from contextlib import ExitStack

from tests.integration.web.conftest import TOKEN, serving

from primacy.web import server

ACTIONS = "/dashboard/api/actions"
PAUSE = {"kind": "pause"}


def test_actions_need_the_token(tmp_path):
    with serving(tmp_path, token=TOKEN) as served:
        assert served.post(ACTIONS, PAUSE).status == 401
        assert served.post(ACTIONS, PAUSE, token=TOKEN).status == 200


def test_cross_site_requests_change_nothing(served):
    for name, value, status in [
        ("Origin", "http://other.invalid", 403),
        ("Origin", "null", 403),
        ("Sec-Fetch-Site", "same-site", 403),
        ("Host", "other.invalid", 403),
        ("Content-Type", "text/plain", 415),
    ]:
        assert (
            served.ask(ACTIONS, method="POST", body=PAUSE, headers={name: value}).status == status
        )
    assert served.ask("/dashboard/api/overview").json()["operations"] == []
    assert "frame-ancestors 'none'" in served.ask("/dashboard").headers["content-security-policy"]


def test_invalid_blocked_and_outdated_actions_are_refused(served):
    assert served.ask("/dashboard/api/preview?kind=other").status == 400
    assert served.post(ACTIONS, {"kind": "reinit", "node": "z"}).status == 404
    assert "no primary" in served.post(ACTIONS, {"kind": "switchover", "node": "b"}).json()["hint"]
    assert "since the preview" in served.post(ACTIONS, {**PAUSE, "epoch": 7}).json()["error"]


def test_health_checks_do_not_wait_behind_open_pages(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "BROWSER_REQUESTS_PER_S", 0.001)
    with serving(tmp_path) as served, ExitStack() as stack:
        served.ask("/dashboard/")  # Later requests from pages now wait indefinitely.
        pages = [
            stack.enter_context(served.connect()) for _ in range(server.BROWSER_REQUESTS_MAX + 1)
        ]
        for page in pages:
            page.sendall(b"GET /dashboard/api/overview HTTP/1.1\r\nHost: x\r\n\r\n")
        (refused,), _, _ = select.select(pages, [], [], 60)
        assert refused.recv(12) == b"HTTP/1.1 429"
        assert served.ask("/primary").json()["node"] == "a"
