"""The election lab over HTTP and in a browser, and served by a cluster that runs on Paxos."""

import json
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import closing
from urllib.parse import quote

import pytest

import primacy

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def lab_url():
    command = [sys.executable, "-m", "primacy.cli.main", "lab", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            yield json.loads(server.stdout.readline())["url"]
        finally:
            server.terminate()


def post(url, body, content_type="application/json"):
    request = urllib.request.Request(f"{url}run", body, {"Content-Type": content_type})
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=90
        )
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, json.load(response)


def test_invalid_scripts_are_refused(lab_url):
    for body, reason in [
        (b'{"nodes": 10}', "<= 9"),
        (b'{"\xff": 1}', "invalid script"),
        (b'{"actions": [{"at_s": 1, "kind": "crash", "target": 6}]}', "no node 6"),
    ]:
        status, answer = post(lab_url, body)
        assert status == 400
        assert reason in answer["error"]
    assert post(lab_url, b"{}", "text/plain")[0] == 400
    assert post(lab_url, b" " * 20_000)[0] == 413


@pytest.mark.soak
def test_paxos_cluster_serves_the_lab_and_fails_over():
    with primacy.local_cluster(consensus="paxos", partitions=False) as cluster:
        first = cluster.primary
        identity = cluster.config.state_dir(first) / "store" / "identity.json"
        assert json.loads(identity.read_text())["algorithm"] == "paxos"
        status, recording = post(f"http://{cluster.config.api_address(first)}/lab/", b"{}")
        assert status == 200
        assert sum(node["can_act"] for node in recording["states"][-1]) == 1
        with closing(primacy.connect(cluster.url, isolation_level=None)) as connection:
            connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
            connection.execute("INSERT INTO t VALUES (7)")
        cluster.kill(first)
        cluster.wait_until_ready()
        assert cluster.primary != first
        with closing(primacy.connect(cluster.url)) as connection:
            assert connection.execute("SELECT id FROM t").fetchall() == [(7,)]


@pytest.mark.servers
def test_browser_steps_through_elections_and_scenarios(lab_url):
    from playwright.sync_api import expect
    from tests.browser import browser_page

    with browser_page(viewport={"width": 375, "height": 800}) as page:

        def skip_to(selector, text):
            expect(page.locator("main")).to_have_attribute("aria-busy", "false")
            for _ in range(15):
                if text in page.text_content(selector):
                    return
                page.click("#skip")
            pytest.fail(f"{text!r} never appeared")

        page.goto(lab_url)
        page.select_option("#algorithm", "bully")
        skip_to("#verdict", "Node 5 is the leader")
        latest = page.locator("#events li").first
        before = latest.text_content()
        page.keyboard.press("ArrowRight")
        expect(latest).to_contain_text("→")
        page.keyboard.press("ArrowLeft")
        expect(latest).to_have_text(before)
        page.get_by_label("Crash node 5").click()
        page.wait_for_url(lambda url: "crash" in url)
        page.reload()
        skip_to("#verdict", "Node 4 is the leader")
        page.get_by_label("Isolate node 4").click()
        skip_to("#verdict", "nodes 3 and 4 are leading at once")
        for scenario, selector, text in [
            ("split-brain", "#verdict", "Split brain"),
            ("no-quorum", "#events", "Crashed nodes"),
            ("duelling-proposers", "#verdict", "A value is chosen"),
            ("paused-leader", "#writes", "rejected"),
        ]:
            page.select_option("#scenario", scenario)
            skip_to(selector, text)
        assert page.evaluate("document.documentElement.scrollWidth") <= 375
        longest = {"script": {"nodes": 3, "duration_s": 60}, "position": 10**9, "scenario": ""}
        page.goto(f"{lab_url}#{quote(json.dumps(longest))}")
        expect(page.locator("#size")).to_have_value("3")
        page.keyboard.press("ArrowRight")
        expect(page.locator("#clock")).to_contain_text("The run has ended")
