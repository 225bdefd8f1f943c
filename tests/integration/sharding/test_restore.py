"""Restores a whole sharded database and starts the copy."""

import asyncio
import json
import shutil
import time
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from tests.integration.sharding.bank import ACCOUNTS, ADD, BALANCE, accounts_on, open_bank, transfer
from tests.integration.sharding.restoring import OWN_SETTINGS, record_point, started
from tests.integration.sharding.restoring import cli as cli
from tests.integration.sharding.restoring import folder as folder
from tests.polling import until
from tests.servers import program

import primacy
from primacy.backup.catalog import VERIFIED
from primacy.backup.keys import read_companion
from primacy.backup.targets import format_time
from primacy.cli.main import exit_code_of
from primacy.errors import Unavailable
from primacy.health.doctor import backups
from primacy.operations.backup.access import open_archive
from primacy.operations.restore_points import request_point
from primacy.sharding.map.encoding import MAP_BYTES_MAX
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves import job
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.sessions import Branch, open_session

pytestmark = [pytest.mark.integration, pytest.mark.servers, OWN_SETTINGS]


def check_copy(copy, transfers):
    """The rows add up, also when each shard is asked directly, and nothing temporary is left."""
    with closing(primacy.connect(copy.url)) as db:
        total = db.execute("SELECT count(*), sum(balance) FROM accounts").fetchone()
        assert total == (ACCOUNTS, ACCOUNTS * BALANCE)
        assert {name for (name,) in db.execute("SELECT transfer FROM entries")} == transfers
        assert (db.shard_map.job, db.shard_map.hidden) == ("", {})
        with db:
            transfer(db, "in the copy", 0, 1, 1)
        count = 0
        for member in copy.members.values():
            with open_session(member.url) as session:
                count += session.query("SELECT count(*) FROM accounts")[0][0]
                assert (session.prepared(), rows_of(session).leftovers()) == ([], [])
        assert count == ACCOUNTS
        return db.next_id()


@pytest.mark.parametrize(
    ("step", "engine"),
    [
        ("cut over", "sqlite"),
        pytest.param("cut over", "postgresql", marks=pytest.mark.soak),
        pytest.param("cut over", "mysql", marks=pytest.mark.soak),
        pytest.param("clean up", "sqlite", marks=pytest.mark.soak),
        pytest.param("clean up", "mariadb", marks=pytest.mark.soak),
    ],
)
def test_a_point_during_a_move_and_an_undecided_commit(engine, step, folder, cli, monkeypatch):
    archive, output, times = folder / "archive", folder / "restored", []
    if engine == "mysql":
        monkeypatch.setenv("PATH", str(Path(program("mysql", "mysqld")).parent), prepend=":")
    with (
        open_bank(engine, nodes=1, options={"backup": archive}) as group,
        closing(primacy.connect(group.url)) as db,
    ):
        pair = accounts_on(db, "s1")[0], accounts_on(db, "s2")[0]
        for number in range(4):  # These make the map so large that it is compressed.
            default = "x" * 1000
            columns = ", ".join(f"c{n} TEXT DEFAULT ('{default}')" for n in range(130))
            db.execute(f"CREATE TABLE wide{number} ({columns if engine == 'sqlite' else 'n INT'})")
        assert (len(msgspec.json.encode(db.shard_map)) > MAP_BYTES_MAX) == (engine == "sqlite")
        with db:
            transfer(db, "before", *pair, 5)
        used_id = db.next_id()
        cli("backup", "create", "--config", group.members["s2"].config_path)
        assert "restore_point" in cli("backup", "create", "--config", group.first.config_path)
        perform = job.MoveJobs._perform  # noqa: SLF001 - to act between two steps.

        def with_undecided_commit():
            with open_session(group.members["s2"].url) as session:
                session.begin(Branch("1" * 32, "s1"))
                session.execute(ADD.replace("?", session.placeholder), (7, pair[1]))
                session.prepare()
            times.append(record_point(group))

        async def before_step(self, action, *arguments):
            if (action is job.Mover.cut_over, action is job.Mover.finish_job)[step == "clean up"]:
                await asyncio.to_thread(with_undecided_commit)
            await perform(self, action, *arguments)

        monkeypatch.setattr(job.MoveJobs, "_perform", before_step)
        cli("shard", "split", "s1", "--to", "s2", "--url", group.url)
        with db:
            transfer(db, "after", *pair, 5)
        record_point(group)

        assert times[0] in cli("backup", "list", archive)["restore_points"]
        assert "no restore point" in cli("restore", archive, "-o", output, "--to-time", "1 day ago")
        done = cli("restore", archive, "--output", output, "--to-time", times[0])
        assert (done["time"], done["warnings"]) == (times[0], [])
        assert "never overwritten" in cli("restore", archive, "--output", output)
        keys = [each for name in done["shards"] for each in read_companion(output / name).keys]
        for shard in db.shard_map.shards.values():
            address = shard.url.partition("://")[2].rpartition("@")[2].partition("/")[0]
            assert address.encode() not in b"".join(value for _, value in keys)
        with started(engine, output) as copy:
            assert check_copy(copy, {"before"}) > used_id
            assert ShardedUrl.parse(copy.url).store != ShardedUrl.parse(group.url).store
        assert db.execute("SELECT count(*) FROM entries").fetchone() == (4,)


@pytest.mark.soak
def test_shards_are_attached_one_by_one_and_an_original_is_refused(folder, cli):
    archive, output = folder / "archive", folder / "restored"
    with open_bank("sqlite", nodes=1, options={"backup": archive}) as group:
        for member in reversed(group.members.values()):
            cli("backup", "create", "--config", member.config_path)
        (archive / "s2").rename(folder / "elsewhere")
        assert "--shard s2=URL" in cli("restore", archive, "--output", output)
        cli("restore", archive, "--output", output, "--shard", f"s2={folder / 'elsewhere'}")
        with (
            primacy.local_cluster(nodes=1, source=output / "s1") as first,
            primacy.local_cluster(nodes=1, source=output / "s2") as second,
        ):

            def attach(name, cluster):
                return cli("shard", "attach", name, cluster.config_path, "-c", first.config_path)

            assert "original shard s2" in attach("s2", group.members["s2"])
            assert "does not hold" in attach("s2", first)
            assert attach("s1", first)["missing"] == ["s2"]
            with closing(primacy.connect(attach("s2", second)["url"])) as db:
                assert db.execute("SELECT count(*) FROM accounts").fetchone() == (ACCOUNTS,)
            assert "already has all" in attach("s2", second)


@pytest.mark.soak
def test_the_remedy_for_missing_restore_points_leads_to_a_new_one(folder, capsys, monkeypatch):
    def run(*arguments):
        capsys.readouterr()
        code = exit_code_of([*map(str, arguments), "--json"])
        output = capsys.readouterr()
        return code, json.loads(output.out) if output.out else output.err

    def finding(group):
        _, status = run("status", "--config", group.first.config_path)
        about = (each for each in status["findings"] if "no restore point" in each["message"])
        return next(about, None)

    with open_bank("sqlite", nodes=1, options={"backup": folder / "archive"}) as group:
        first, second = group.members.values()
        for member in (second, first):
            assert run("backup", "create", "--config", member.config_path)[0] == 0
        node = second.kill()
        with pytest.raises(Unavailable):
            asyncio.run(request_point(first.config, 1, lambda _: None))
        with monkeypatch.context() as patch:
            patch.setattr(backups, "RESTORE_POINT_AGE_MAX_S", 0)
            until(lambda: "s2" in finding(group)["message"])
            assert "`primacy shard status`" in finding(group)["remedy"]
        code, shards = run("shard", "status", "--config", first.config_path)
        assert (code, [each[:8] for each in shards["problems"]]) == (1, ["shard s2"])
        assert run("status", "--config", second.config_path)[0] == 1
        began_s = time.time()
        second.start(node)

        def is_resolved():
            """Only a point from after the repair is new enough."""
            monkeypatch.setattr(backups, "RESTORE_POINT_AGE_MAX_S", time.time() - began_s)
            return finding(group) is None

        until(is_resolved, within_s=120)
        done = run("restore", folder / "archive", "--output", folder / "restored")[1]
        assert done["time"] > format_time(began_s)


@pytest.mark.soak
def test_an_earlier_point_or_an_untrusted_backup_needs_accept_loss(folder, cli):
    archive, output = folder / "archive", folder / "restored"
    with open_bank("sqlite", nodes=1, options={"backup": archive}) as group:
        for member in reversed(group.members.values()):
            cli("backup", "create", "--config", member.config_path)
        earlier = record_point(group)
        shutil.copytree(archive / "s2", folder / "behind")
        with closing(primacy.connect(group.url)) as db, db:
            transfer(db, "lost", accounts_on(db, "s1")[0], accounts_on(db, "s2")[0], 5)
        record_point(group)
        settings = group.members["s2"].config.backup
    behind = ("restore", archive, "--shard", f"s2={folder / 'behind'}", "--output", output)
    assert "lose the later writes, add --accept-loss" in cli(*behind)
    assert not output.exists()
    assert cli(*behind, "--accept-loss")["time"] == earlier

    second = open_archive(settings, folder)
    second.mark([VERIFIED + each.id for each in second.catalog().bases])
    untrusted = ("restore", archive, "--to-time", earlier, "--output", folder / "untrusted")
    assert "shard s2 from it all the same, add --accept-loss" in cli(*untrusted)
    assert not (folder / "untrusted").exists()
    assert "check the restored data" in str(cli(*untrusted, "--accept-loss")["warnings"])
