"""The body of a message, the files with the URLs, and who may change the section."""

import json
import random
import re

import pytest

from primacy.config.changes import digest
from primacy.config.notify import read_url
from primacy.errors import Rejected
from primacy.health.notify.rendering import json_body
from primacy.operations.config_sync import parsed, take_over
from primacy.operations.notify_records import Message, Subject
from primacy.replication.records import ConfigRecord

CONFIG = '[cluster]\nname = "shop"\nengine = "sqlite"\n[nodes.a]\nhost = "127.0.0.1"\n'
CONFIG += "[durability]\nacks = 0\n"


def body_of(text, remedy, note="", cluster="shop", kind="problem"):
    subject = Subject(check="backup", node="b", severity="warning", message=text, remedy=remedy)
    message = Message(
        id="2", incident="1", kind=kind, subject=subject, since_wall_s=60, wall_s=120, note=note
    )
    return json.loads(json_body(message, cluster, "a"))


def test_fields_are_stable():
    lines = "The primacy cluster shop has a problem.\nWarning: {}\nRemedy: {}\nSince 1970-01-01"
    lines += " 00:01:00 UTC. Sent by node a."
    assert body_of("b: down", "Run `it`.") == {
        "id": "2",
        "incident": "1",
        "event": "problem",
        "cluster": "shop",
        "node": "b",
        "check": "backup",
        "code": "",
        "cause_code": "",
        "severity": "warning",
        "message": "b: down",
        "remedy": "Run `it`.",
        "since": "1970-01-01T00:01:00Z",
        "time": "1970-01-01T00:02:00Z",
        "sender": "a",
        "plain_text": lines.format("b: down", "Run `it`."),
        "text": lines.format("`b: down`", "`Run 'it'.`"),
        "content": lines.format("`b: down`", "`Run 'it'.`"),
        "allowed_mentions": {"parse": []},
    }


def test_any_name_stays_text_within_the_limits_of_the_services():
    rng = random.Random(1)
    pieces = ["@everyone", "<!channel>", "`", "\n~!x", "\r\n.\n", "\U0001f600", "[a](b)", "\u2028"]
    texts = ["".join(rng.choices(pieces, k=rng.choice((1, 5, 900)))) for _ in range(100)]
    for text in (*texts, "x" * 5000):
        body = body_of(text, text, text, "c" * 31, "worsened")
        assert len(body["content"].encode("utf-16-le")) <= 2 * 2000
        assert len(body["plain_text"].encode()) <= 4096
        assert len(body["plain_text"].splitlines()) == 5
        assert all(re.fullmatch(r"\w+: `[^`<>@]+`", each) for each in body["text"].split("\n")[1:4])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_url_is_read_from_a_private_file(tmp_path, encoding):
    (path := tmp_path / "url").write_text(" https://[::1]:8/x?a=b \r\n\r\n", encoding)
    path.chmod(0o644)
    with pytest.raises(Rejected, match="chmod 600"):
        read_url(path)
    path.chmod(0o600)
    assert read_url(path) == "https://[::1]:8/x?a=b"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "Zq8",
        "file:///Zq8",
        "http:///Zq8",
        "http://h:Zq8",
        "http://h/Zq8\nhttp://h",
        "http://[Zq8",
    ],
)
def test_invalid_url_is_refused_without_being_quoted(tmp_path, text):
    (path := tmp_path / "url").write_text(text)
    with pytest.raises(Rejected, match="does not hold") as raised:
        read_url(path)
    assert "Zq8" not in str(raised.value)


def test_url_in_place_of_a_file_is_refused(tmp_path):
    _, (problem,) = parsed(f'{CONFIG}[notify]\nwebhook_file = "https://h/Zq8"', tmp_path)
    assert problem.key == "notify.webhook_file"
    assert "Zq8" not in str(problem)


def test_command_that_expects_a_shell_is_refused(tmp_path):
    _, (problem,) = parsed(f'{CONFIG}[notify]\ncommand = ["cat", ">>", "log"]', tmp_path)
    assert "without a shell" in problem.rule
    assert not parsed(f'{CONFIG}[notify]\ncommand = ["sh", "-c", "cat >> log"]', tmp_path)[1]


@pytest.mark.parametrize("line", ['command = ["id"]', 'webhook_file = "x"', 'heartbeat_file = "x"'])
def test_node_refuses_the_section_from_the_store(tmp_path, line):
    (path := tmp_path / "primacy.toml").write_text(CONFIG)
    text = f"{CONFIG}[notify]\n{line}\n"
    for claimed in (text, CONFIG):
        record = ConfigRecord(version=1, text=text, base=digest(CONFIG), digest=digest(claimed))
        assert "cannot be set through the store" in take_over(path, record)[1]
    assert path.read_text() == CONFIG
