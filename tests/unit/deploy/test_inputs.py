"""What `primacy deploy` takes from the administrator's machine, and what it gives to `ssh`."""

import io
import sys
import zipfile
from importlib import metadata

import pytest

from primacy.cli.main import exit_code_of
from primacy.config import load
from primacy.deploy import remote_commands, remote_files, ssh
from primacy.deploy.directory import application_users
from primacy.deploy.release import running_release, wheels_in
from primacy.errors import Rejected, Unavailable


def init(directory, engine="postgresql"):
    path = directory / "primacy.toml"
    options = ["--name", "shop", "--user", "app", "--node", "a=127.0.0.1", "--engine", engine]
    assert exit_code_of(["init", *options, "--config", str(path)]) == 0
    return load(path)


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return running_release(init(tmp_path_factory.mktemp("cluster")))


def test_release_pins_what_the_engine_needs_and_nothing_else(release):
    assert release.requirement.endswith(".whl[postgresql]")
    for name in ("apsw", "pydantic-core", "psycopg-binary"):
        assert release.pins[name] == metadata.version(name)
    assert release.pins.keys().isdisjoint({"primacy", "pymysql", "django", "pytest"})


def test_wheel_has_the_code_the_dashboard_and_the_command(release):
    wheel = zipfile.ZipFile(io.BytesIO(release.wheel()))
    names = wheel.namelist()
    assert {"primacy/deploy/tasks.py", "primacy/web/dashboard/static/app.js"} < set(names)
    assert not [name for name in names if name.endswith(".pyc")]
    assert b"primacy =" in wheel.read(f"primacy-{release.version}.dist-info/entry_points.txt")


def test_wheelhouse_must_have_the_same_versions_and_never_supplies_primacy(release, tmp_path):
    for name, version in {**release.pins, "apsw": "1.0", "primacy": "99"}.items():
        (tmp_path / f"{name.replace('-', '_')}-{version}-py3-none-any.whl").touch()
    with pytest.raises(Rejected, match=r"lacks 1 .* pip download --no-deps --dest \S+ apsw==\S+$"):
        wheels_in(tmp_path, release)
    (tmp_path / f"apsw-{release.pins['apsw']}-py3-none-any.whl").touch()
    assert len(wheels_in(tmp_path, release)) == len(release.pins)


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb"])
def test_only_the_user_of_init_is_created(tmp_path, engine):
    config = init(tmp_path, engine)
    (tmp_path / "admin.password").write_text("secret\n")
    (tmp_path / "admin.sql").write_text("SELECT 1")
    assert application_users(config) == {"app": (tmp_path / "app.password").read_text().strip()}


@pytest.mark.parametrize("text", ["-oProxyCommand=x", "db;x", "$(x)", "`x`@db", "a\nb", "x" * 301])
def test_destination_or_user_that_ssh_could_interpret_is_refused(text):
    for arguments in ((text,), ("db", text)):
        with pytest.raises(Rejected, match="cannot be given to ssh"):
            ssh.command_line(*arguments)


def test_user_of_the_destination_wins_and_host_keys_stay_checked():
    assert ssh.command_line("db", "my user")[-5:] == ["-l", "my user", "--", "db", "sh"]
    assert "-l" not in ssh.command_line("admin@db", "root")
    assert not [each for each in ssh.OPTIONS if "Host" in each]


@pytest.mark.parametrize(
    ("output", "remedy"),
    [
        ("ssh: connect to host db port 22: No route to host", "sshd are running"),
        ("ssh: Could not resolve hostname db: Name or service not known", "sshd are running"),
        ("channel 0: open failed: connect failed: No route to host", "sshd are running"),
        ("sudo: sorry, you must have a tty to run sudo", "requiretty"),
        ("sudo: a password is required", "without a password"),
        ("Host key verification failed", "Run `ssh db` once"),
        ("root@db: Permission denied (publickey)", "without a prompt"),
    ],
)
def test_remedy_fits_the_reason_for_a_failed_login(output, remedy):
    assert remedy in ssh.remedy_for(output, ssh.command_line("db"))


async def test_reason_that_a_login_shell_prints_is_shown():
    refusing = ["sh", "-c", "echo No home >&2; echo This account is not available"]
    with pytest.raises(Unavailable, match="account is not available\nNo home"):
        async with ssh.session(refusing, print):
            pass


def put(monkeypatch, directory, content, *files):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
    monkeypatch.setattr(remote_files, "run", lambda *_: "")  # Syncing a busy disk is slow.
    remote_files.put(directory=str(directory), files=files)


def test_upload_adds_files_and_replaces_none(tmp_path, monkeypatch):
    put(monkeypatch, tmp_path, b"old", ("tls/a", 0o600, 3))
    put(monkeypatch, tmp_path, b"newtwo", ("tls/a", 0o644, 3), ("tls/b", 0o600, 3))
    held = {
        each.name: (each.read_bytes(), each.stat().st_mode & 0o777) for each in tmp_path.glob("*/*")
    }
    assert held == {"a": (b"old", 0o600), "b": (b"two", 0o600)}


def test_interrupted_upload_leaves_nothing(tmp_path, monkeypatch):
    with pytest.raises(remote_commands.Failure, match="interrupted"):
        put(monkeypatch, tmp_path, b"onet", ("a", 0o600, 3), ("b", 0o600, 3))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "address of this machine only"),
        (["--ssh", "a"], "is not NODE=DESTINATION"),
        (["--ssh", "a=one", "--ssh", "a=two"], "names the node 'a' twice"),
        (["--ssh", "z=db"], "unknown node 'z'"),
        (["--rollback", "--uninstall"], "cannot be combined"),
    ],
)
def test_wrong_command_line_is_refused_before_any_login(tmp_path, capfd, options, message):
    init(tmp_path)
    assert exit_code_of(["deploy", "--config", str(tmp_path), *options]) == 2
    assert message in capfd.readouterr().err
