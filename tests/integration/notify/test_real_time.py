"""What a receiver gets from real clusters, in real time."""

import itertools
import json
import subprocess
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import urlopen

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import REFUSALS, command, run, sql, start
from tests.integration.backup.proving import change_backup, fill, problems
from tests.polling import until
from tests.receiver import SECRET

pytestmark = [pytest.mark.integration, pytest.mark.soak]
engine = in_place.engine

POSTGRESQL = pytest.param("postgresql", marks=pytest.mark.servers)
MARIADB = pytest.param("mariadb", marks=pytest.mark.servers)
PROMISED_S = 120
LOAD_S = 600
DEAD, ARCHIVE, PROOF = "its agent does not answer", "backups are failing", "verification of backup"
MAJORITY = "the store has no majority"


@contextmanager
def writing(cluster):
    stop = threading.Event()

    def write():
        written = 0
        while not stop.wait(0.2):
            with suppress(*REFUSALS):
                sql(cluster, *["INSERT INTO traffic VALUES (1)"] * 5)
                written += 5
        return written

    sql(cluster, "CREATE TABLE traffic (n int)")
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        assert writer.result() > 100


def when_shown(cluster, text, *, is_shown=True):
    until(lambda: (text in problems(cluster)) == is_shown, text, within_s=600)
    return time.monotonic()


def expect(receiver, text, event, shown_s):
    until(lambda: event in receiver.events(text), f"{event}: {text}", within_s=2 * PROMISED_S)
    first = next(each for each in receiver.messages(text) if each["event"] == event)
    assert first["received_s"] - shown_s < PROMISED_S
    return first


def check_urls_are_secret(cluster, tmp_path):
    texts = [each.read_bytes() for each in cluster.directory.rglob("*") if each.suffix == ".log"]
    assert any(b"notification-failed" in each for each in texts)
    subprocess.run(command(cluster, "report", "-o", tmp_path / "r.tar.gz"), check=True)
    with tarfile.open(tmp_path / "r.tar.gz") as report:
        texts += [report.extractfile(each).read() for each in report]
    for path in ("/metrics", "/status"):
        texts.append(urlopen(urljoin(cluster.dashboard_url, path), timeout=60).read())
    assert b"deliveries to the webhook" in texts[-1]
    for path in (*Path("/proc").glob("[0-9]*/cmdline"), *cluster.directory.glob("*/store/**/*")):
        with suppress(OSError):
            texts.append(path.read_bytes())
    assert not [each[:200] for each in texts if SECRET.encode() in each]


@pytest.mark.parametrize("engine", ["sqlite", POSTGRESQL], indirect=True)
def test_planned_work_and_load_send_only_heartbeats(engine, receiver, tmp_path):
    settings = {"notify": receiver.settings(tmp_path)}
    with start(tmp_path, engine, settings) as cluster, writing(cluster):
        began_s = until(lambda: receiver.heartbeats_s)[0]
        run(cluster, "switchover")
        run(cluster, "restart", "--rolling", "--agents", "--databases")
        run(cluster, "reinit", cluster.replicas[0], "--yes")
        count = len(receiver.heartbeats_s)
        until(lambda: receiver.heartbeats_s[-1] - began_s > LOAD_S, within_s=2 * LOAD_S)
    assert receiver.messages() == []
    gaps_s = [b - a for a, b in itertools.pairwise(receiver.heartbeats_s[count:])]
    assert 50 < min(gaps_s) <= max(gaps_s) < 90


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_each_fault_has_one_message_and_one_resolution(engine, receiver, tmp_path):
    settings = {"notify": receiver.settings(tmp_path), "backup": {"prove_every_s": 30}}
    with start(tmp_path, engine, settings) as cluster:
        change_backup(cluster, fill(cluster)["id"], b"walnut", b"peanut")
        sender = expect(receiver, PROOF, "problem", when_shown(cluster, PROOF))["sender"]
        expect(receiver, PROOF, "resolved", when_shown(cluster, PROOF, is_shown=False))

        if cluster.primary == sender:
            cluster.switchover()
        with writing(cluster):
            cluster.kill(sender)
            (label := tmp_path / "archive/archive.json").rename(tmp_path / "label")
            shown_s = {text: when_shown(cluster, text) for text in (DEAD, ARCHIVE)}
            for text, at_s in shown_s.items():
                expect(receiver, text, "problem", at_s)
        assert receiver.heartbeats_s[-1] < shown_s[DEAD]

        other = cluster.kill()
        expect(receiver, MAJORITY, "problem", when_shown(cluster, MAJORITY))
        (tmp_path / "label").rename(label)
        cluster.start(other, wait=False)
        cluster.start(sender)
        for text in (MAJORITY, DEAD, ARCHIVE):
            expect(receiver, text, "resolved", when_shown(cluster, text, is_shown=False))
    for text in (PROOF, DEAD, ARCHIVE):
        assert receiver.events(text) == ["problem", "resolved"]
    lasting = [each for each in receiver.messages() if each["check"] != "elections"]
    assert len(lasting) == 8, json.dumps([each["plain_text"] for each in lasting], indent=1)


@pytest.mark.parametrize("engine", ["sqlite", MARIADB], indirect=True)
def test_failover_but_no_drill_reaches_a_receiver_that_hung(engine, receiver, tmp_path):
    mail = tmp_path / "mail"
    settings = {"notify": receiver.settings(tmp_path) | {"command": ["tee", "-a", str(mail)]}}
    with start(tmp_path, engine, settings) as cluster:
        until(lambda: receiver.heartbeats_s)
        run(cluster, "drill", "--fault", "crash", "--yes")
        cluster.wait_until_ready()
        receiver.status = 503
        receiver.is_answering.clear()
        former = cluster.kill()
        successor = cluster.wait_until_ready()
        when_shown(cluster, "deliveries to the webhook have failed")
        check_urls_are_secret(cluster, tmp_path)
        assert cluster.primary == successor
        assert mail.read_text().count("unplanned change of primary") == 1
        receiver.is_answering.set()
        cluster.start(former)
        receiver.status = 200
        run(cluster, "notify", "test")
        when_shown(cluster, "deliveries to the webhook", is_shown=False)
        (message,) = receiver.messages("has replaced")
        assert (message["event"], message["node"]) == ("failover", former)
