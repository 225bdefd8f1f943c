"""Each host checks the files and addresses that a new configuration names."""

import asyncio
import os
import secrets
import socket
from contextlib import ExitStack, asynccontextmanager

import pytest
from tests.unit.cli.hosts import FILE, A, B, C, Hosts, run_syncing, seen

from primacy.backup.archive import create_label
from primacy.backup.location import parse_location
from primacy.backup.storage import Storage
from primacy.config.changes import digest
from primacy.daemon.config_checker import check
from primacy.operations.config_apply import ConfigChange, distribute
from primacy.operations.config_check.exchange import ask
from primacy.operations.config_check.records import UNFIT, Request, verdict
from primacy.operations.config_sync import (
    ConfigRecord,
    ConfigSync,
    _take_over,
    parsed,
    untrusted_code,
)

SQLITE = FILE.replace("mariadb", "sqlite")


def problems(tmp_path, addition, before=SQLITE, **known):
    request = Request(id=secrets.token_hex(8), text=before + addition, **known)
    with ExitStack() as cleanup:
        configs = {node: parsed(before, tmp_path / node)[0] for node in (A, B)}
        answers = [check(config, request, node, cleanup) for node, config in configs.items()]
    return "; ".join(map(str, verdict(answers)))


def write_key(path, letter="k"):
    path.parent.mkdir(exist_ok=True)
    path.touch(mode=0o600)
    path.write_text(letter * 32)


def test_archive_must_be_the_same_storage(tmp_path):
    assert "not the same storage on a and b" in problems(tmp_path, '[backup]\nurl = "archive"')
    assert not problems(tmp_path, '[backup]\nurl = "../archive"')
    assert not list(tmp_path.rglob("archive"))


def test_key_must_exist_everywhere_and_be_the_same(tmp_path):
    addition = '[backup]\nurl = "../archive"\nkey_file = "key"'
    write_key(tmp_path / "a/key")
    assert "on b: No such file" in problems(tmp_path, addition)
    write_key(tmp_path / "b/key", "x")
    assert "differs between a and b" in problems(tmp_path, addition)
    write_key(tmp_path / "b/key")
    assert not problems(tmp_path, addition)


def test_existing_archive_must_fit(tmp_path):
    addition = '[backup]\nurl = "../archive"'
    assert "no archive.json" in problems(tmp_path, addition, archive_url="../archive")
    storage = Storage(parse_location(str(tmp_path / "archive")), {})
    create_label(storage, "k" * 32, "other", "sqlite", "owner")
    assert "on a, b: the archive" in problems(tmp_path, addition)
    assert "another cluster" in problems(tmp_path, addition)
    assert "is encrypted" in problems(tmp_path, addition, archive_owner="owner")


def test_broken_archive_does_not_block_other_changes(tmp_path):
    assert not problems(tmp_path, "min_free_mb = 1", SQLITE + '[backup]\nurl = "/dev/null/x"\n')


@pytest.mark.parametrize(
    ("before", "addition", "text"),
    [
        (SQLITE, '[backup]\nurl = "x"\ncredentials_file = "absent"', "absent"),
        (SQLITE, '[sqlite]\nfunctions = ["absent.py"]', "absent.py cannot be loaded"),
        (FILE, '[mariadb.settings]\ninnodb_tmpdir = "/absent/tmp"', "/absent/tmp does not exist"),
    ],
    ids=["credentials", "functions", "setting"],
)
def test_missing_file_is_named(tmp_path, before, addition, text):
    assert text in problems(tmp_path, addition, before)


def test_port_of_a_new_service_must_be_free(tmp_path):
    with socket.create_server(("127.0.0.2", 0)) as taken:
        port = f'"127.0.0.2"\netcd_port = {taken.getsockname()[1]}'
        found = problems(tmp_path, "[etcd]\nenabled = true", SQLITE.replace('"127.0.0.2"', port))
    assert "on b: " in found
    assert "already in use" in found


def test_absent_node_checks_when_it_returns_after_two_changes(tmp_path, monkeypatch):
    monkeypatch.setattr("primacy.operations.config_sync.CHECK_AGAIN_AFTER_S", 0)
    monkeypatch.setattr("primacy.operations.config_sync.LOOK_AGAIN_AFTER_S", 0.05)
    monkeypatch.setattr("tests.unit.cli.hosts.WITHIN_S", 120)
    hosts, first = Hosts(tmp_path), FILE + "priority = 5\n"
    second = first + '[backup]\nurl = "../archive"\nkey_file = "key"\n'
    write_key(tmp_path / "a/key")

    @asynccontextmanager
    async def c_running():
        options = {"store": hosts.store, "clock": hosts.clock, "events": hosts.events.append}
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(ConfigSync(hosts.paths[C], C, "c", **options).run())
            yield
            task.cancel()

    async def apply_on_a():
        await distribute(hosts.store, [A], ConfigChange(first, digest(FILE)), hosts.clock)
        answers = await ask(hosts.store, [A], second, hosts.clock)
        assert ([each.node for each in answers], verdict(answers)) == ([A], [])
        await distribute(hosts.store, [A], ConfigChange(second, digest(first)), hosts.clock)

    async def c_returns():
        while not (problem := (await seen(hosts))[C].problem):
            await asyncio.sleep(0.01)
        assert problem.startswith(UNFIT + "backup.key_file")
        assert hosts.paths[C].read_text() == FILE
        write_key(tmp_path / "c/key")
        while (await seen(hosts))[C].file != digest(second):
            await asyncio.sleep(0.01)

    async def scenario():
        async with c_running():
            while C not in await seen(hosts):
                await asyncio.sleep(0.01)
        await apply_on_a()
        async with c_running():
            await c_returns()

    run_syncing(hosts, scenario, A)


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")
@pytest.mark.parametrize("given_away", ["code", "code/own.py"])
def test_root_loads_no_functions_that_another_user_can_change(tmp_path, given_away):
    file, witness = tmp_path / "code/own.py", tmp_path / "loaded"
    file.parent.mkdir()
    file.write_text(f"open({str(witness)!r}, 'w').close()\ndef register(connection): pass")
    addition = f'[sqlite]\nfunctions = ["{file}"]'
    (path := tmp_path / "primacy.toml").write_text(SQLITE)
    text = SQLITE + addition
    record = ConfigRecord(version=1, text=text, digest=digest(text), base=digest(SQLITE))

    os.chown(tmp_path / given_away, 65534, -1)
    assert "belongs to user 65534" in problems(tmp_path, addition)
    assert "belongs to user 65534" in _take_over(path, record)[1]
    assert not witness.exists()
    running = parsed(text, tmp_path)[0]
    assert not untrusted_code(running, running)
    assert "belongs to user 65534" in str(untrusted_code(None, running))
    os.chown(tmp_path / given_away, 0, -1)
    assert not untrusted_code(None, running)
    assert not problems(tmp_path, addition)
    assert _take_over(path, record) == (True, "")
    assert witness.exists()


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")
def test_extension_is_also_checked_under_the_suffix_that_sqlite_adds(tmp_path):
    (tmp_path / "own.so").touch()
    (tmp_path / "own.so").chmod(0o666)
    assert "every user can write" in problems(
        tmp_path, f'[sqlite]\nextensions = ["{tmp_path}/own"]'
    )
