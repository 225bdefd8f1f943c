"""A configuration file reaches every host or none, tested with three hosts and a memory store."""

import asyncio
import fcntl
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.unit.cli.hosts import FILE, NODES, WITHIN_S, A, B, C, Hosts, run_syncing, seen

from primacy.cli.main import exit_code_of
from primacy.config.changes import digest
from primacy.coordination.api import Put, Txn
from primacy.errors import Conflict, Unavailable
from primacy.operations.config_apply import ConfigChange, distribute, unfinished
from primacy.operations.config_sync import parsed, take_over
from primacy.operations.membership.change import edited
from primacy.replication.records import (
    CONFIG_KEY,
    ConfigRecord,
    decoded,
)

NEW = FILE + "priority = 5\n"
CHANGE = ConfigChange(NEW, digest(FILE))


def record(text: str, base: str = FILE, version: int = 1) -> ConfigRecord:
    return ConfigRecord(version=version, text=text, base=digest(base), digest=digest(text))


def test_every_host_has_the_new_file_and_the_old_one_beside_it(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path)

    async def report() -> None:
        await distribute(hosts.store, NODES, CHANGE, hosts.clock)
        assert {each.file for each in (await seen(hosts)).values()} == {digest(NEW)}
        assert {each.running for each in (await seen(hosts)).values()} == {digest(FILE)}

    run_syncing(hosts, report)
    assert hosts.texts() == {NEW}
    for path in hosts.paths.values():
        assert path.with_name("primacy.toml.previous").read_text() == FILE
        assert path.stat().st_mode & 0o777 == 0o640
        assert {each.name for each in path.parent.iterdir()} == {
            "primacy.toml",
            "primacy.toml.previous",
        }
    assert [each.name for each in hosts.events] == ["config-applied"] * 3


def test_idle_host_reads_store_only_once(tmp_path: Path) -> None:
    """A watch's progress notification must not trigger another read."""
    hosts = Hosts(tmp_path)
    reads: list[str] = []
    read = hosts.store.range

    async def counted(
        key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> object:
        reads.append(key)
        return await read(key, is_prefix=is_prefix, is_serializable=is_serializable)

    hosts.store.range = counted  # type: ignore[method-assign, assignment]  # It counts.

    async def report() -> None:
        for _ in range(20):
            await hosts.store.txn(Txn(then=(Put("another/key", b""),)))
            await asyncio.sleep(0)

    run_syncing(hosts, report)
    assert reads.count(CONFIG_KEY) == len(NODES)


def test_previous_file_can_be_reapplied(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path)

    async def report() -> None:
        await distribute(hosts.store, NODES, CHANGE, hosts.clock)
        await distribute(hosts.store, NODES, ConfigChange(FILE, digest(NEW)), hosts.clock)
        found = (await hosts.store.range(CONFIG_KEY)).items[0]
        assert decoded(ConfigRecord, found.value).version == 2

    run_syncing(hosts, report)
    assert hosts.texts() == {FILE}


SERVERS_TOO = FILE + "[mariadb]\ninnodb_buffer_pool_mb = 256\n"


@pytest.mark.parametrize(
    ("text", "left"),
    [(NEW, ("restart-agent",)), (SERVERS_TOO, ("restart-agent", "restart-database"))],
    ids=["agents", "servers too"],
)
def test_interrupted_apply_can_resume(tmp_path: Path, text: str, left: tuple[str, ...]) -> None:
    """The local file is already the new one, but the running agents have not loaded it."""
    hosts = Hosts(tmp_path)

    async def still_to_do(written: str) -> tuple[str, ...]:
        config = parsed(written, tmp_path)[0]
        assert config is not None
        return await unfinished(hosts.store, config, hosts.paths[A], digest(written))

    async def report() -> None:
        assert await still_to_do(FILE) == ()
        await distribute(hosts.store, NODES, ConfigChange(text, digest(FILE)), hosts.clock)
        assert await still_to_do(text) == left
        with pytest.raises(Conflict, match="have not reported: a, b, c"):
            await still_to_do(FILE)

    run_syncing(hosts, report)


def test_host_with_different_file_aborts_apply_before_any_write(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path)
    hosts.paths[B].write_text(FILE + "# mine\n")

    async def report() -> None:
        with pytest.raises(Conflict, match="have not reported: b"):
            await distribute(hosts.store, NODES, CHANGE, hosts.clock)

    run_syncing(hosts, report)
    assert NEW not in hosts.texts()


def test_host_that_never_reported_aborts_apply(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path)

    async def report() -> None:
        with pytest.raises(Conflict, match="have not reported: c"):
            await distribute(hosts.store, NODES, CHANGE, hosts.clock)

    run_syncing(hosts, report, A, B)
    assert hosts.texts() == {FILE}


def test_a_host_that_is_edited_meanwhile_refuses_and_says_so(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path)

    async def report() -> None:
        hosts.paths[C].write_text(FILE + "# mine\n")
        with pytest.raises(Conflict, match=r"refused by c: .* is not the file"):
            await distribute(hosts.store, NODES, CHANGE, hosts.clock)

    run_syncing(hosts, report)
    assert hosts.paths[C].read_text() == FILE + "# mine\n"


def test_a_host_that_is_silent_is_named(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path)

    async def nothing() -> None:
        return

    async def report() -> None:
        with pytest.raises(Unavailable, match="not written within 0 s on"):
            await distribute(hosts.store, NODES, CHANGE, hosts.clock, within_s=0.05)

    run_syncing(hosts, nothing)  # All hosts report, and then their agents stop.
    asyncio.run(report())


@pytest.mark.parametrize(
    "change", [ConfigChange(FILE, digest(NEW)), CHANGE], ids=["back", "forward"]
)
def test_apply_can_recover_after_host_fails_to_write(tmp_path: Path, change: ConfigChange) -> None:
    """When hosts have a mix of the old and new files, either can be applied to all."""
    hosts = Hosts(tmp_path)
    obstacle = hosts.paths[C].with_name("primacy.toml.new")
    obstacle.mkdir()

    async def report() -> None:
        with pytest.raises(Conflict, match=r"refused by c: .* cannot be written"):
            await distribute(hosts.store, NODES, CHANGE, hosts.clock)
        async with asyncio.timeout(WITHIN_S):
            while (await seen(hosts))[A].file != digest(NEW):
                await asyncio.sleep(0.005)
        obstacle.rmdir()
        await distribute(hosts.store, NODES, change, hosts.clock)

    run_syncing(hosts, report)
    assert hosts.texts() == {change.text}


@pytest.mark.parametrize("content", [None, b"# caf\xe9\n"], ids=["gone", "not text"])
def test_unreadable_file_does_not_stop_agent(tmp_path: Path, content: bytes | None) -> None:
    hosts = Hosts(tmp_path)

    async def report() -> None:
        hosts.paths[C].unlink()
        if content is not None:
            hosts.paths[C].write_bytes(content)
        with pytest.raises(Conflict, match=r"refused by c: .*(No such file|not valid UTF-8)"):
            await distribute(hosts.store, NODES, CHANGE, hosts.clock)
        hosts.paths[C].write_text(NEW)
        async with asyncio.timeout(WITHIN_S):
            while (await seen(hosts))[C].problem:
                await asyncio.sleep(0.005)
        await distribute(hosts.store, NODES, ConfigChange(FILE, digest(NEW)), hosts.clock)

    run_syncing(hosts, report)
    assert hosts.texts() == {FILE}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[cluster", "not TOML"),
        (FILE.replace('name = "shop"', "name = 3"), "cluster.name"),
        (FILE.replace('"127.0.0.3"', '"127.0.0.9"'), "nodes.c.host"),
        (FILE + '[hooks]\nrole_changed = ["/bin/sh"]\n', "hooks.role_changed"),
    ],
    ids=["not TOML", "a mistake", "an address", "a command"],
)
def test_host_validates_file_from_store(tmp_path: Path, text: str, said: str) -> None:
    """Each host validates the file that it finds in the store."""
    path = tmp_path / "primacy.toml"
    path.write_text(FILE)
    is_new, problem = take_over(path, record(text))
    assert not is_new
    assert said in problem
    assert path.read_text() == FILE


def test_digest_mismatch_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "primacy.toml"
    path.write_text(FILE)
    lie = ConfigRecord(version=1, text=NEW, base=digest(FILE), digest="0" * 16)
    assert take_over(path, lie)[0] is False
    assert path.read_text() == FILE


def test_applying_same_file_is_idempotent(tmp_path: Path) -> None:
    path = tmp_path / "primacy.toml"
    path.write_text(FILE)
    assert take_over(path, record(NEW)) == (True, "")
    assert take_over(path, record(NEW)) == (False, "")


def test_wait_for_directory_lock_times_out(tmp_path: Path) -> None:
    path = tmp_path / "primacy.toml"
    path.write_text(FILE)
    held = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(held, fcntl.LOCK_EX)
    free_at_last = threading.Timer(WITHIN_S, os.close, [held])
    free_at_last.start()
    try:
        with pytest.raises(OSError, match="another process holds a lock"):
            take_over(path, record(NEW))
    finally:
        free_at_last.cancel()
    os.close(held)
    assert take_over(path, record(NEW)) == (True, "")


def test_symlinked_file_stays_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "kept").mkdir()
    path, target = tmp_path / "primacy.toml", tmp_path / "kept" / "shop.toml"
    target.write_text(FILE)
    path.symlink_to(target)
    assert take_over(path, record(NEW)) == (True, "")
    assert path.is_symlink()
    assert target.read_text() == NEW


def test_nodes_sharing_one_file_do_not_conflict(tmp_path: Path) -> None:
    """Nodes on one machine are notified together, and only one has to write the file."""
    path = tmp_path / "primacy.toml"
    for _ in range(20):
        path.write_text(FILE)
        with ThreadPoolExecutor(len(NODES)) as keepers:
            told = list(keepers.map(lambda _: take_over(path, record(NEW)), NODES))
        assert sorted(told) == [(False, ""), (False, ""), (True, "")]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "primacy.toml").write_text(FILE)
    secret = tmp_path / "primacy.secret"
    secret.touch(0o600)
    secret.write_text("0f" * 32)
    return tmp_path


def command(folder: Path, name: str, text: str) -> int:
    (folder / "new.toml").write_text(text)
    arguments = ["config", name, str(folder / "new.toml")]
    more = ["--config", str(folder / "primacy.toml")] if name == "apply" else []
    return exit_code_of([*arguments, *more])


def test_all_errors_are_reported_before_anything_is_sent(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command(folder, "apply", FILE.replace("engine", "engin")) == 2
    assert "did you mean engine" in capsys.readouterr().err
    wrong = FILE.replace('"127.0.0.3"', '"127.0.0.9"').replace('"shop"', '"store"')
    wrong += '[mariadb.settings]\nssl_passphrase = "hush-hush"\n'
    assert command(folder, "apply", wrong) == 2
    said = capsys.readouterr().err
    for expected in ("nodes.c.host", "cluster.name", "looks like a secret"):
        assert expected in said


def test_check_only_reads(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert command(folder, "check", FILE) == 0
    assert ": valid" in capsys.readouterr().out
    assert command(folder, "check", FILE.replace('"mariadb"', '"oracle"')) == 2


def test_file_from_before_a_change_of_nodes_is_one_mistake(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "primacy.toml").write_text(edited(FILE, {"d": {"host": "127.0.0.4"}}))
    assert command(folder, "apply", NEW) == 2
    assert "1 mistake\n  - cluster.nodes_version = 0: the nodes have" in capsys.readouterr().err


def test_only_comments_differ_so_the_agent_runs_with_the_new_file(tmp_path: Path) -> None:
    hosts, text = Hosts(tmp_path), f"{FILE}# A comment.\n"

    async def report() -> None:
        for sync in hosts.syncs:
            sync.config = parsed(FILE, tmp_path)[0]
        await distribute(hosts.store, NODES, ConfigChange(text, digest(FILE)), hosts.clock)
        assert {each.running for each in (await seen(hosts)).values()} == {digest(text)}

    run_syncing(hosts, report)
