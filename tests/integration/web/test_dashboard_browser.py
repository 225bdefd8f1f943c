"""Use the dashboard of a real SQLite cluster in headless Chromium."""

import json
import subprocess
import sys

import pytest
from playwright.sync_api import expect
from tests.browser import browser_page

import primacy

pytestmark = pytest.mark.servers

TOKEN = "a-token-for-the-dashboard"
MARKUP = "<img src=x> it's & <b>bold</b>"
SITES = {"a": {"site": "east"}, "b": {"site": "east"}, "c": {"site": "west"}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    token = tmp_path_factory.mktemp("dashboard") / "token"
    token.touch(0o600)
    token.write_text(TOKEN)
    settings = {"cluster": {"lease_ttl_s": 8.0}, "api": {"token_file": str(token)}, "nodes": SITES}
    with primacy.local_cluster(settings=settings, partitions=False) as cluster:
        yield cluster


def card(page, node):
    return page.locator(f"article[data-node={node}]")


def click(page, name, role="button"):
    page.get_by_role(role, name=name).click()


def test_watch_a_failover_switch_back_and_step_through_the_lab(cluster):
    old = cluster.wait_until_ready()
    with browser_page() as page:
        page.goto(cluster.dashboard_url)
        expect(page.locator(".verdict strong")).to_have_text(["Yes", "Yes, but without backups"])
        expect(page.locator(".site h3")).to_have_text(["Location east", "Location west"])
        expect(page.locator(".edges .sync")).to_have_count(2)

        cluster.kill(old)
        expect(card(page, old)).to_contain_text("unreachable")
        expect(card(page, cluster.primary).locator(".badge")).to_have_text(["primary"])
        expect(page.locator(".verdict strong")).to_have_text(["Yes", "Yes, with less redundancy"])
        click(page, "Timeline", "link")
        for text in ("failover", f"{old} stopped renewing", "Why this node", "promotion"):
            expect(page.locator(".timeline")).to_contain_text(text)

        cluster.start(old)
        click(page, "Overview", "link")
        expect(page.locator(".edges .sync")).to_have_count(2)
        expect(page.locator(".verdict strong")).to_have_text(["Yes", "Yes, but without backups"])
        page.get_by_role("button", name=f"Make primary: {old}").press("Enter")
        dialog = page.get_by_role("dialog")
        expect(dialog.locator("pre")).to_have_text(f"primacy switchover --to {old}")
        dialog.get_by_label("API token").fill(TOKEN)
        expect(dialog.get_by_role("button", name="Confirm")).to_be_enabled()
        page.keyboard.press("Enter")
        expect(dialog).to_be_hidden()
        expect(card(page, old).get_by_role("link")).to_be_focused()
        page.reload()
        expect(page.locator("#notices")).to_contain_text(f"Switch over to {old}: done")
        assert cluster.wait_until_ready() == old

        expect(page.locator("#tabs")).not_to_contain_text("Shards")
        card(page, old).get_by_role("link").click()
        expect(page.locator("main")).to_contain_text(str(cluster.config.node(old).rw))
        click(page, "Changes", "link")
        expect(page.locator("main")).to_contain_text(f"dashboard: primacy switchover --to {old}")

        click(page, "Overview", "link")
        click(page, "The doctor", "link")
        expect(page.locator("main")).to_contain_text("2 of 3 voters are in site east")
        expect(page.locator("td code", has_text="primacy certs init")).to_be_visible()

        click(page, "Election lab", "link")
        expect(page.locator("main")).to_have_attribute("aria-busy", "false")
        events = page.locator("#events").text_content()
        page.keyboard.press("ArrowRight")
        expect(page.locator("#events")).not_to_have_text(events)


def test_actions_locks_and_stale_data_on_a_narrow_screen(cluster):
    cluster.wait_until_ready()
    replica = cluster.replicas[-1]
    provoked = ("401", "ERR_INTERNET_DISCONNECTED")
    with browser_page(expected_errors=provoked, viewport={"width": 360, "height": 740}) as page:
        page.goto(cluster.dashboard_url)
        dialog = page.get_by_role("dialog")
        click(page, "Pause failovers")
        dialog.get_by_label("Reason").fill(MARKUP + "x" * 200)
        dialog.get_by_label("API token").fill("wrong")
        click(page, "Confirm")
        expect(dialog).to_contain_text("token is wrong")
        dialog.get_by_label("API token").fill(TOKEN)
        click(page, "Confirm")
        expect(page.locator("#page")).to_contain_text(MARKUP)
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        card(page, replica).scroll_into_view_if_needed()
        expect(page.locator("#notices")).to_be_in_viewport()
        assert card(page, replica).get_by_role("button").first.bounding_box()["height"] >= 44
        click(page, "Resume failovers")
        click(page, "Confirm")
        expect(page.locator("#page")).not_to_contain_text("paused")

        click(page, f"Reinitialize: {replica}")
        expect(dialog.locator("pre")).to_have_text(f"primacy reinit {replica} --yes")
        expect(dialog.get_by_role("button", name="Confirm")).to_be_disabled()
        dialog.get_by_label("name to confirm").fill(replica)
        click(page, "Confirm")
        expect(dialog).to_be_hidden()
        page.reload()
        expect(page.locator("#notices")).to_contain_text(f"Reinitialize {replica}: done")

        click(page, "Locks", "link")
        lock = ["lock", "--config", cluster.config_path, "--ttl", "60", MARKUP, "--", "cat"]
        with subprocess.Popen(
            [sys.executable, "-m", "primacy.cli.main", *lock], stdin=subprocess.PIPE
        ):
            expect(page.locator("td").first).to_have_text(MARKUP)

        click(page, "Overview", "link")
        page.context.set_offline(offline=True)
        expect(page.locator("#freshness")).to_have_text("Stale")
        expect(page.get_by_role("button", name="Pause failovers")).to_be_disabled()
        page.context.set_offline(offline=False)
        expect(page.locator("#freshness")).to_contain_text("Live")


@pytest.mark.soak
def test_old_data_carries_its_time_and_gives_no_verdict(cluster):
    cluster.wait_until_ready()
    serving = cluster.replicas[0]
    with browser_page() as page:
        page.goto(f"http://{cluster.config.api_address(serving)}/dashboard/")
        card(page, serving).get_by_role("link").click()
        expect(page.locator("#page")).to_contain_text("Health")

        page.route("**/api/node/*", lambda _: None)  # These requests get no answer.
        click(page, "Overview", "link")
        page.wait_for_timeout(5000)
        card(page, serving).get_by_role("link").click()
        expect(page.locator("#as-of")).to_contain_text("This page shows the state at")
        expect(page.locator("#freshness")).to_have_text("Updating")
        expect(page.locator("#notices")).not_to_contain_text("stale")
        page.unroute_all()

        click(page, "Overview", "link")
        expect(page.locator(".verdict strong").first).to_have_text("Yes")
        cluster.freeze(serving)
        try:
            expect(page.locator(".verdict strong")).to_have_text(["Unknown", "Unknown"])
            expect(page.locator("#notices")).to_contain_text(f"Node {serving} does not respond")
        finally:
            cluster.heal()
        expect(page.locator(".verdict strong").first).to_have_text("Yes")


@pytest.mark.soak
def test_drill_is_marked_and_an_outdated_preview_is_renewed(cluster):
    def command(*arguments):
        argv = [sys.executable, "-m", "primacy.cli.main", *arguments]
        return subprocess.check_output([*argv, "--config", cluster.config_path, "--json"])

    cluster.wait_until_ready()
    token = json.loads(command("token", "add", "ops"))["token"]
    with browser_page(expected_errors=["409"]) as page:
        page.goto(f"{cluster.dashboard_url}#token={token}")
        click(page, "Pause failovers")
        dialog = page.get_by_role("dialog")
        expect(dialog.locator("pre")).to_have_text("primacy pause")
        command("drill", "--fault", "crash", "--yes")
        click(page, "Confirm")
        expect(dialog).to_contain_text("has changed since the preview")
        click(page, "Confirm")
        expect(dialog).to_be_hidden()
        click(page, "Resume failovers")
        click(page, "Confirm")
        click(page, "Timeline", "link")
        expect(page.locator(".timeline .badge").first).to_contain_text("drill")
        click(page, "Changes", "link")
        expect(page.locator("main")).to_contain_text("HTTP client 127.0.0.1 with the token ops")


def test_a_secured_cluster_shows_nothing_before_sign_in():
    settings = {"cluster": {"lease_ttl_s": 8.0}}
    with (
        primacy.local_cluster(nodes=1, tls=True, settings=settings, partitions=False) as secured,
        browser_page(expected_errors=["401"], ignore_https_errors=True) as page,
    ):
        page.goto(secured.dashboard_url)
        assert page.url.startswith("https://")
        for route in ("overview", "timeline", "locks", "jobs", "preview?kind=pause"):
            assert page.evaluate("url => fetch(url).then(r => r.status)", f"api/{route}") == 401
        page.fill("#sign-in input", "wrong")
        click(page, "Sign in")
        expect(page.locator("#sign-in")).to_contain_text("token is wrong")
        page.fill("#sign-in input", secured.config.api_token())
        click(page, "Sign in")
        expect(page.locator(".verdict strong")).to_have_text(["Yes", "Not guaranteed"])
        click(page, "Pause failovers")
        click(page, "Confirm")
        expect(page.locator("#notices")).to_contain_text("Pause failovers: done")
        click(page, "Election lab", "link")
        expect(page.locator("#events li").first).to_be_visible()
        page.go_back()
        click(page, "Sign out")
        expect(page.locator("#sign-in")).to_be_visible()
        expect(page.locator("#page")).to_be_empty()
