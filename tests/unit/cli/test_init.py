"""`primacy init` writes a file that the parser accepts, and says what comes next."""

import json
import random
import sqlite3
import stat
from contextlib import closing
from pathlib import Path

import pytest

from primacy.backup.credentials import resolved_credentials
from primacy.cli.init_file import InitOptions, checked, rendered
from primacy.cli.main import exit_code_of
from primacy.cli.next_steps import next_steps
from primacy.config import ConfigRejected, load
from primacy.engines.first_user import FIRST_USER_FILE, read_first_user
from primacy.engines.postgresql.settings import AGENT_ROLE, node_role
from primacy.errors import Rejected
from primacy.operations.backup.access import passphrase_of
from primacy.security.inspection import tls_problems
from primacy.sqlwire.scram import proof_of, signature_for, verifiers_in

THREE = ("--node", "a=10.0.0.1", "--node", "b=10.0.0.2", "--node", "c=10.0.0.3")


def init(folder: Path, *arguments: str) -> int:
    return exit_code_of(
        ["init", "--name", "shop", "--config", str(folder / "primacy.toml"), *arguments]
    )


def test_generated_file_can_be_loaded(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert init(tmp_path, *THREE, "--insecure") == 0
    config = load(tmp_path / "primacy.toml")
    assert config.members == ("a", "b", "c")
    secret = tmp_path / "primacy.secret"
    assert stat.S_IMODE(secret.stat().st_mode) == 0o600
    assert len(config.secret()) == 32
    said = capfd.readouterr()
    _, step = said.out.splitlines()
    assert f"`primacy deploy --config {tmp_path}/primacy.toml`" in step
    assert "not encrypted" in said.err


@pytest.mark.parametrize("engine", ["SQLite", "PostgreSQL", "MariaDB", "MySQL"])
def test_engine_in_any_case_gets_the_same_settings(tmp_path, engine):
    texts = []
    for spelling in (engine, engine.lower()):
        assert init(tmp_path, *THREE, "--insecure", "--engine", spelling) == 0
        texts.append((tmp_path / "primacy.toml").read_text())
        (tmp_path / "primacy.toml").unlink()
    assert texts[0] == texts[1]


def test_containers_are_told_which_bundle_needs_the_initial_data(tmp_path, capfd):
    with closing(sqlite3.connect(source := tmp_path / "old.db")) as database:
        database.execute("CREATE TABLE t (a)")
    assert init(tmp_path, *THREE, "--listen", "0.0.0.0", "--from", str(source)) == 0
    assert "bundles/c/ also needs primacy.seed*" in capfd.readouterr().out
    compose = Path(__file__).parents[3] / "deploy/compose.yaml"
    assert "primacy.seed* bundles/c/" in compose.read_text()


def test_a_token_for_http_is_written_where_it_is_asked_for(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert init(tmp_path, *THREE, "--insecure", "--token", "--json") == 0
    config = load(tmp_path / "primacy.toml")
    token = config.api_token()
    assert token is not None
    assert len(token) == 64
    assert stat.S_IMODE((tmp_path / "primacy.token").stat().st_mode) == 0o600
    said = capfd.readouterr()
    assert "Copy primacy.toml, primacy.secret and primacy.token (mode 0600)" in said.out
    assert token not in said.out + said.err
    assert "no api.token_file" not in said.err


def test_hosts_beyond_loopback_get_tls_and_a_bundle_with_only_their_own_key(tmp_path):
    assert init(tmp_path, *THREE) == 0
    bundle = tmp_path / "bundles" / "b"
    files = {str(each.relative_to(bundle)) for each in bundle.rglob("*") if each.is_file()}
    assert files == {
        "primacy.toml",
        "primacy.secret",
        "primacy.token",
        "tls/ca.crt",
        "tls/node-b.pem",
    }
    assert b"PRIVATE" not in (bundle / "tls/ca.crt").read_bytes()
    config = load(bundle / "primacy.toml")
    assert (config.tls.mode, config.cluster.insecure) == ("require", False)
    assert list(tls_problems(config, "b")) == []
    assert "cannot load" in str(next(tls_problems(config, "a")))
    (bundle / "tls/node-b.pem").rename(bundle / "tls/node-a.pem")
    assert "is for node b" in str(next(tls_problems(config, "a")))


def test_base_port_numbers_the_ports_of_each_host(tmp_path):
    nodes = ("--node", "a=::1", "--node", "b=::1", "--node", "c=127.0.0.2")
    assert init(tmp_path, *nodes, "--base-port", "65535") == 2
    assert init(tmp_path, *nodes, "--base-port", "9000") == 0
    config = load(tmp_path / "primacy.toml")
    assert [config.node(each).rw_port for each in "abc"] == [9000, 9016, 9000]
    assert config.tls.mode == "off"


@pytest.mark.parametrize("engine", ["postgresql", "mariadb", "mysql"])
def test_every_bundle_has_the_first_user_but_not_its_password(engine, tmp_path):
    assert init(tmp_path, *THREE, "--engine", engine, "--user", "app") == 0
    password = (tmp_path / "app.password").read_bytes().strip()
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [path.name for path in files if password in path.read_bytes()] == ["app.password"]
    for node in "abc":
        path = tmp_path / "bundles" / node / FIRST_USER_FILE
        assert (read_first_user(path).name, stat.S_IMODE(path.stat().st_mode)) == ("app", 0o600)


def test_first_user_of_an_earlier_cluster_is_not_inherited(tmp_path):
    assert init(tmp_path, *THREE, "--engine", "postgresql", "--user", "app") == 0
    (tmp_path / "primacy.toml").unlink()
    assert init(tmp_path, *THREE, "--engine", "postgresql") == 0
    assert not list(tmp_path.rglob(FIRST_USER_FILE))


@pytest.mark.parametrize(
    ("engine", "user", "password", "said"),
    [
        ("postgresql", "postgres", "secret", "uses itself"),
        ("postgresql", "pg_app", "secret", "uses itself"),
        ("postgresql", AGENT_ROLE, "secret", "uses itself"),
        ("postgresql", node_role("a"), "secret", "uses itself"),
        ("mariadb", "primacy", "secret", "uses itself"),
        ("mysql", "mysql", "secret", "uses itself"),
        ("sqlite", "", "secret", "needs --user"),
        ("sqlite", "app", "", "1 to 128"),
        ("mysql", "app", "x" * 129, "1 to 128"),
    ],
)
def test_unusable_first_user_is_refused(engine, user, password, said, tmp_path, capfd):
    (given := tmp_path / "given").write_text(f"{password}\n")
    options = ("--engine", engine, "--user", user, "--password-file", str(given))
    assert init(tmp_path, *THREE, *options) == 2
    assert said in capfd.readouterr().err
    assert list(tmp_path.iterdir()) == [given]


def test_first_user_file_cannot_carry_sql(tmp_path):
    path, rng = tmp_path / FIRST_USER_FILE, random.Random(1)
    for special in "'\"`\\; \n\0" * 10:
        line = list("app *0123ABCD")
        line.insert(rng.randrange(len(line)), special)
        path.write_text("".join(line))
        with pytest.raises(Rejected):
            read_first_user(path)


@pytest.mark.parametrize(
    ("given", "said"),
    [("\u00e9=127.0.0.1", "lower-case ASCII"), ("a=\udcff", "not valid text")],
    ids=["an accent", "not UTF-8"],
)
def test_unencodable_characters_are_an_input_error(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], given: str, said: str
) -> None:
    assert init(tmp_path, "--node", given) == 2
    assert said in capfd.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_the_same_command_again_changes_nothing(tmp_path, capfd):
    line = (*THREE, "--engine", "sqlite", "--user", "app")
    assert init(tmp_path, *line) == 0
    before = {each: each.read_bytes() for each in tmp_path.rglob("*") if each.is_file()}
    assert init(tmp_path, *line) == 0
    assert "Nothing changed" in capfd.readouterr().out
    assert {each: each.read_bytes() for each in tmp_path.rglob("*") if each.is_file()} == before
    (other := tmp_path / "other").write_text("another password")
    assert init(tmp_path, *line, "--password-file", str(other)) == 2
    assert init(tmp_path, *line[:-1], "second") == 2


def test_existing_file_is_never_overwritten(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert init(tmp_path, *THREE, "--insecure") == 0
    before = (tmp_path / "primacy.toml").read_bytes()
    assert init(tmp_path, "--node", "z=10.0.0.9", "--insecure") == 2
    assert "never overwritten" in capfd.readouterr().err
    assert (tmp_path / "primacy.toml").read_bytes() == before


def test_existing_secret_is_kept(tmp_path: Path) -> None:
    secret = tmp_path / "primacy.secret"
    secret.write_text("ab" * 32)
    secret.chmod(0o600)
    assert init(tmp_path, *THREE, "--insecure") == 0
    assert secret.read_text() == "ab" * 32


def test_all_argument_errors_are_reported_together(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert init(tmp_path, "--node", "a=10.0.0.1", "--node", "b", "--witness", "=x") == 2
    said = capfd.readouterr().err
    assert "--node = 'b'" in said
    assert "--witness = '=x'" in said


def test_json_names_the_files_and_the_steps(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert init(tmp_path, *THREE, "--insecure", "--json") == 0
    said = json.loads(capfd.readouterr().out)
    assert said["config"] == str(tmp_path / "primacy.toml")
    assert said["is_new_secret"] is True
    assert any(
        "service install --config /etc/primacy/primacy.toml --node a" in each
        for each in said["next"]
    )


def test_two_data_nodes_and_a_witness_are_warned_of(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    nodes = ("--node", "a=10.0.0.1", "--node", "b=10.0.0.2", "--witness", "w=10.0.0.3")
    assert init(tmp_path, *nodes, "--insecure") == 0
    assert "two data nodes" in capfd.readouterr().err
    assert load(tmp_path / "primacy.toml").data_nodes == ("a", "b")


def test_nodes_on_one_machine_get_ports_of_their_own() -> None:
    nodes = (("a", "127.0.0.1"), ("b", "127.0.0.1"), ("c", "127.0.0.1"))
    config = checked(rendered(InitOptions(name="x", engine="mariadb", nodes=nodes)), Path("/etc"))
    assert [config.node(each).rw_port for each in "abc"] == [3307, 3317, 3327]
    assert not any("Copy" in each for each in next_steps(config, Path("/etc/primacy.toml")))


def test_nodes_on_different_loopback_addresses_need_no_copies(tmp_path, capfd):
    nodes = ["--node=a=127.0.0.1", "--node=b=127.0.0.2", "--node=c=127.0.0.3"]
    assert init(tmp_path, *nodes, "--tls", "--json") == 0
    assert "Copy" not in capfd.readouterr().out


def test_odd_text_is_refused_by_rule_and_never_breaks_the_file() -> None:
    wish = InitOptions(name='x"\n[nodes.q]', engine="mariadb", nodes=(("a b", "127.0.0.1"),))
    with pytest.raises(ConfigRejected) as caught:
        checked(rendered(wish), Path("/etc"))
    assert {each.key for each in caught.value.problems} >= {"cluster.name", "nodes.a b"}


def test_sqlite_user_gets_working_password(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert (
        init(tmp_path, *THREE, "--insecure", "--engine", "sqlite", "--user", "app", "--json") == 0
    )
    config = load(tmp_path / "primacy.toml")
    assert config.users_path == tmp_path / "primacy.users"
    password = (tmp_path / "app.password").read_text().strip()
    for name in ("primacy.users", "app.password"):
        assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o600
    users = verifiers_in(config.users_path.read_text(), source="users")
    verifier = users["app"]
    proof, signature = proof_of(
        password, salt=verifier.salt, iterations=verifier.iterations, transcript=b"login"
    )
    assert signature_for(verifier, proof, transcript=b"login") == signature
    said = capfd.readouterr()
    assert "Copy primacy.toml, primacy.secret and primacy.users (mode 0600)" in said.out
    assert "sql --config primacy.toml --user app --password-file app.password`" in said.out
    assert password not in said.out + said.err
    assert "no sqlite.users_file" not in said.err


WRONG_USERS = {
    "no name of a file": ("sqlite", "../app", "it names a file, too"),
    "a file that is there": ("sqlite", "old", "old.password exists and is never overwritten"),
    "an engine that is unknown": ("oracle", "app", "this version has: mariadb, "),
}


@pytest.mark.parametrize(("engine", "user", "said"), WRONG_USERS.values(), ids=WRONG_USERS)
def test_a_user_that_cannot_be_made_is_refused_and_nothing_is_written(
    engine: str, user: str, said: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "old.password").write_text("kept")
    code = init(tmp_path, *THREE, "--insecure", "--engine", engine, "--user", user)
    assert code == 2
    assert said in capfd.readouterr().err
    assert [each.name for each in tmp_path.iterdir()] == ["old.password"]


def test_quorum_is_written_as_keyword(tmp_path: Path) -> None:
    assert init(tmp_path, *THREE, "--insecure", "--engine", "sqlite", "--acks", "quorum") == 0
    config = load(tmp_path / "primacy.toml")
    assert (config.durability.acks, config.acks) == ("quorum", 1)


def test_sqlite_nodes_on_one_machine_get_distinct_ports(tmp_path: Path) -> None:
    local = ("--node", "a=127.0.0.1", "--node", "b=127.0.0.1", "--witness", "w=127.0.0.1")
    assert init(tmp_path, *local, "--engine", "sqlite") == 0
    config = load(tmp_path / "primacy.toml")
    assert config.ports("b")["pull_port"] == 7115
    assert "pull_port" not in config.ports("w")


def test_single_node_needs_no_acks_and_gets_warning(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert init(tmp_path, "--node", "a=127.0.0.1") == 0
    config = load(tmp_path / "primacy.toml")
    assert (config.cluster.engine, config.acks) == ("sqlite", 0)
    said = capfd.readouterr().err
    assert "stops if one fails" in said
    assert "acks = 0" in said


def test_init_writes_beside_a_local_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".primacy").mkdir()
    (tmp_path / ".primacy/primacy.toml").touch()
    assert exit_code_of(["init", "--name", "shop", *THREE, "--insecure"]) == 0
    assert load(tmp_path / "primacy.toml").cluster.name == "shop"


def test_backup_files_and_googles_key_reach_the_bundles(tmp_path):
    (tmp_path / "key").write_text("k" * 32)
    (tmp_path / "google.json").write_text("{}")
    (tmp_path / "env").write_text(f"GOOGLE_SERVICE_ACCOUNT={tmp_path}/google.json\n")
    files = [f"--backup-key-file={tmp_path}/key", f"--backup-credentials-file={tmp_path}/env"]
    assert init(tmp_path / "shop", *THREE, "--backup=gs://bucket/shop", *files) == 0
    bundle = tmp_path / "shop/bundles/a"
    backup = load(bundle / "primacy.toml").backup
    assert passphrase_of(backup, bundle) == "k" * 32
    (key_file,) = map(Path, resolved_credentials(bundle / backup.credentials_file).values())
    assert (key_file.parent, key_file.read_text()) == (bundle, "{}")
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("option", "text", "said"),
    [
        ("--backup-key-file", "short", "16 to 512 characters"),
        ("--backup-key-file", "k" * 32, "is needed with"),
        ("--backup-credentials-file", "hunter2", "not NAME=VALUE"),
        ("--backup-credentials-file", "GOOGLE_SERVICE_ACCOUNT=gone", "cannot read gone"),
    ],
)
def test_unusable_backup_file_is_refused(option, text, said, tmp_path, capfd):
    (tmp_path / "file").write_text(text)
    assert init(tmp_path / "shop", *THREE, option, str(tmp_path / "file")) == 2
    assert said in capfd.readouterr().err
    assert not (tmp_path / "shop").exists()


def test_version_and_settings_are_written_and_all_files_are_named(tmp_path, capfd):
    settings = ("nodes.b.settings.work_mem=64MB", "postgresql.settings.auto_explain.log_timing=off")
    options = ("--engine=postgresql", "--server-version=18", "--user=app")
    assert init(tmp_path, *THREE, *options, *(f"--set={each}" for each in settings)) == 0
    config = load(tmp_path / "primacy.toml")
    assert config.cluster.server_version == "18"
    assert config.node("b").settings == {"work_mem": "64MB"}
    assert config.postgresql.settings == {"auto_explain.log_timing": "off"}
    output = capfd.readouterr().out
    for name in ("app.password", "ca/ca.key", "tls/ca.crt", "primacy.token", "bundles/"):
        assert name in output
        assert (tmp_path / name).exists()


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--server-version=18", "needs a server"),
        ("--server-version=18.6 --engine=postgresql", 'such as "18"'),
        ("--server-version=11 --engine=mariadb", 'such as "11.8"'),
        ("--server-version=latest --engine=postgresql", "cluster.server_version"),
        ("--set=cluster.engine=mysql", "--engine"),
        ("--set=durability.ack=2", "did you mean"),
        ("--set=nodes.a=1", "nodes.a"),
        ("--set=acks", "SECTION.KEY=VALUE"),
    ],
)
def test_wrong_version_or_setting_writes_nothing(tmp_path, capfd, options, reason):
    assert init(tmp_path, *THREE, *options.split()) == 2
    assert reason in capfd.readouterr().err
    assert list(tmp_path.iterdir()) == []
