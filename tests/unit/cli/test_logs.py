"""`primacy logs`: what is read from the files, and who may read it."""

import asyncio
import os
import random
from functools import partial
from itertools import islice

import msgspec
import pytest
from starlette.requests import Request
from tests.ports import free_ports

from primacy.cli.commands import logs as command
from primacy.cli.main import exit_code_of
from primacy.config import ENGINES, load
from primacy.errors import Rejected, Unavailable
from primacy.health.diagnostics.logs import log_path, read_log
from primacy.runtime import log_tail
from primacy.runtime.log_tail import read_after, read_last
from primacy.security.tokens import Token, Tokens, digest_of
from primacy.telemetry import ignore
from primacy.web.access import Access
from primacy.web.exchange import Refused
from primacy.web.logs import LogsAnswer, LogsQuery, served_from
from primacy.web.operations import Operations


def append(path, text):
    with path.open("a") as file:
        file.write(text)


@pytest.fixture
def config(tmp_path, capfd):
    path = tmp_path / "primacy.toml"
    init = ["init", "--name", "shop", "--node", "a=127.0.0.1", "--state-dir", "state"]
    assert exit_code_of([*init, "--config", str(path)]) == 0
    capfd.readouterr()
    config = load(path)
    config.state_dir("a").mkdir(parents=True)
    return config


def test_last_lines_continue_in_the_rotated_file_and_omit_an_unfinished_line(tmp_path):
    (tmp_path / "log.1").write_text("1\n2\n3\n")
    (tmp_path / "log").write_bytes(b"4\xff\n5")
    last = read_last(tmp_path / "log", 3)
    assert last.lines == ["2", "3", "4\ufffd"]
    append(tmp_path / "log", "5\n")
    assert read_after(tmp_path / "log", last.cursor).lines == ["55"]


@pytest.mark.parametrize("seed", range(10))
def test_follower_sees_every_line_once_across_rotations(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(log_tail, "READ_BYTES_MAX", 16)
    rng, path, written, seen = random.Random(seed), tmp_path / "log", [], []
    path.touch()
    cursor = read_last(path, 5).cursor
    for _ in range(20):
        rotation = rng.randrange(20)
        for step in range(10):
            written.append(f"line {len(written)}")
            append(path, f"{written[-1]}\n")
            if step == rotation < 9:
                path.replace(tmp_path / "log.1")
        while (excerpt := read_after(path, cursor)).lines:
            seen, cursor = seen + excerpt.lines, excerpt.cursor
    assert seen == written


def test_truncated_file_is_read_from_its_start_and_a_long_line_in_pieces(tmp_path, monkeypatch):
    path = tmp_path / "log"
    path.write_text("a long first line\n")
    cursor = read_last(path, 1).cursor
    path.write_text("0123456789\n")
    monkeypatch.setattr(log_tail, "READ_BYTES_MAX", 8)
    first = read_after(path, cursor)
    assert (first.lines, read_after(path, first.cursor).lines) == (["01234567"], ["89"])


def test_links_pipes_and_bad_cursors_are_refused(tmp_path):
    (tmp_path / "other").write_text("not a log\n")
    (tmp_path / "link").symlink_to("other")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(Rejected, match="symbolic link"):
        read_last(tmp_path / "link", 1)
    with pytest.raises(Rejected, match="not a regular file"):
        read_last(tmp_path / "pipe", 1)
    with pytest.raises(Rejected, match="cursor is invalid"):
        read_after(tmp_path / "other", "1:-1")


def test_only_named_logs_are_served_and_without_the_secret(config):
    log_path(config, "a", "agent").write_text(f"key {config.secret().hex()} end\n")
    [line] = read_log(config, "a", LogsQuery()).lines
    assert line.endswith(" end")
    assert config.secret().hex() not in line
    with pytest.raises(Rejected, match="agent, database, guard"):
        read_log(config, "a", LogsQuery(process="primacy.secret"))


def test_api_serves_logs_only_for_a_token_with_all_rights(config):
    log_path(config, "a", "agent").write_text("one\ntwo\n")
    tokens = Tokens(named={"viewer": Token(digest_of("viewer"), is_read_only=True, added_s=0)})
    operations = Operations(
        context=None,
        node="a",
        capabilities=ENGINES["sqlite"],
        access=Access("admin", is_loopback=True, read_tokens=lambda: tokens),
        events=ignore,
    )

    def get(token):
        headers = [(b"authorization", f"Bearer {token}".encode())]
        scope = {"type": "http", "path": "/logs", "query_string": b"lines=1", "headers": headers}
        operation = served_from(partial(read_log, config, "a"))
        return asyncio.run(operations.serve(operation, Request(scope)))

    assert msgspec.json.decode(get("admin").body)["lines"] == ["two"]
    with pytest.raises(Refused, match="read-only"):
        get("viewer")


def test_files_on_this_host_are_shown_while_the_agent_is_down(config, monkeypatch, capfd):
    client = command.ApiClient(f"http://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setattr(command, "current_config", lambda _: config)
    monkeypatch.setattr(command, "_client", lambda *_: client)
    assert exit_code_of(["logs", "a"]) == 1
    assert "does not answer" in capfd.readouterr().err
    log_path(config, "a", "agent").write_text("old\nred \x1b[31m\n")
    assert exit_code_of(["logs", "a", "--lines", "1"]) == 0
    assert capfd.readouterr().out == "red \\x1b[31m\n"
    assert exit_code_of(["logs", "z"]) == 2
    assert "there is no node 'z'" in capfd.readouterr().err


def test_following_waits_for_a_node_that_restarts(monkeypatch, capfd):
    monkeypatch.setattr(command, "POLL_S", 0)
    replies, cursors = [["one"], None, None, [], ["two"]], []

    def read(query):
        cursors.append(query.after)
        if (lines := replies.pop(0)) is None:
            raise Unavailable("a does not answer", hint="Wait.")
        return LogsAnswer(node="a", process="agent", lines=lines, cursor=f"1:{len(cursors)}")

    answers = command.following(read, LogsQuery(after="1:0"))
    assert [each.lines for each in islice(answers, 2)] == [["one"], ["two"]]
    assert cursors == ["1:0", "1:1", "1:1", "1:1", "1:4"]
    assert capfd.readouterr().err.count("waiting for it") == 1
