"""The remedies for a failed job, an unfit configuration and missing restore points work."""

import re
import secrets

import pytest
from tests.integration.membership.conftest import hosts, root  # noqa: F401 - fixtures.
from tests.integration.membership.hosts import ledger_of
from tests.integration.security.support import LONG_LEASE, cli
from tests.polling import until

from primacy.health.doctor import backups
from primacy.local.shards import local_shards

pytestmark = [pytest.mark.integration, pytest.mark.soak]


def remedies(status, text):
    return [each["remedy"] for each in status["findings"] if text in each["message"]]


def test_unfit_configuration_and_failed_job(hosts):  # noqa: F811 - a fixture.
    def remedy(text):
        return remedies(hosts.json("status", status=None), text)

    def give_token(name):
        (hosts.root / name / "primacy.token").touch(0o600)
        (hosts.root / name / "primacy.token").write_text(token)

    hosts.start("a", "b", "c")
    hosts.wait_until_healthy()
    ledger, token = ledger_of(hosts), secrets.token_hex(32)
    hosts.kill("c")
    for name in ("admin", "a", "b"):
        give_token(name)
    text = (hosts.admin / "primacy.toml").read_text()
    (hosts.admin / "new.toml").write_text(f'{text}\n[api]\ntoken_file = "primacy.token"\n')
    hosts.run("config", "apply", "new.toml")
    hosts.start("c")
    assert "Correct that on c" in until(lambda: remedy("primacy.token"))[0]
    give_token("c")
    until(lambda: not remedy("primacy.token"))
    assert "with the same file again" in until(lambda: remedy("has not been loaded"))[0]
    hosts.wait_until_healthy()
    hosts.run("config", "apply", "new.toml")
    assert remedy("configuration") == []

    file = hosts.root / "b/primacy.toml"
    for verb, members in (("cancel", 3), ("resume", 2)):
        hosts.wait_until_healthy()
        hosts.run("node", "remove", "c", "--no-wait")
        intact = file.read_text()
        file.write_text("not TOML")
        hosts.run("jobs", "resume", hosts.json("jobs")[-1]["id"], status=None)
        command = re.search(f"`primacy (jobs {verb} \\w+)`", remedy("has failed: b cannot")[0])
        file.write_text(intact)
        until(lambda: hosts.run(*command[1].split(), status=None) and not remedy("has failed"))  # noqa: B023 - called at once.
        assert len(hosts.config.members) == members
        with ledger.writing():
            assert remedy("job ") == []


def test_missing_restore_points(root, monkeypatch):  # noqa: F811 - a fixture.
    def remedy():
        return remedies(cli(group.first, "status", code=None), "no restore point")

    with local_shards(2, nodes=1, settings=LONG_LEASE, backup=root / "archive") as group:
        stopped = group.members["s2"]
        stopped.stop()
        with monkeypatch.context() as patched:
            patched.setattr(backups, "RESTORE_POINT_AGE_MAX_S", 5)
            assert "`primacy status` on each shard" in until(remedy)[0]
            (advice,) = remedies(cli(stopped, "status", code=None), "its agent does not answer")
            assert "Check that a runs" in advice
            stopped.start()
            until(lambda: not remedy(), within_s=300)
