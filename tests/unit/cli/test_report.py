"""A support bundle has no secrets in its files, file names, logs or settings."""

import tarfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from primacy.config import Config, load
from primacy.engines.mariadb.accounts import ADMIN, login, replication_account, write_secrets
from primacy.health.diagnostics import report
from primacy.model import NodeId
from primacy.security.redaction import REMOVED, SECRET_MIN, Redactor, secret_lines

SECRET = "0123456789abcdef" * 4
PASSWORD = "correct horse battery staple"
WEBHOOK = "https://chat.example/hooks/T0/B0"

FILE = f"""
[cluster]
name = "shop"
engine = "mariadb"
state_dir = "state"
[mariadb.settings]
ssl_passphrase = "{PASSWORD}"
[hooks]
role_changed = ["/bin/tell", "{WEBHOOK}"]
[nodes.a]
host = "127.0.0.1"
[nodes.b]
host = "127.0.0.2"
"""


@pytest.fixture
def config(tmp_path: Path) -> Config:
    (tmp_path / "primacy.toml").write_text(FILE)
    secret = tmp_path / "primacy.secret"
    secret.touch(0o600)
    secret.write_text(SECRET + "\n")
    found = load(tmp_path / "primacy.toml")
    node = found.state_dir("a")
    (node / "guard").mkdir(parents=True)
    write_secrets(node / "secrets", found.secret(), NodeId("a"))
    (node / "secrets" / "backup.cnf").write_text("[client]\npassword=from-an-option-file\n")
    admin = login(found.secret(), ADMIN).password
    peer = login(found.secret(), replication_account(NodeId("b"))).password
    (node / "agent.log").write_text(f"decided reason=fine\nconnect with {admin}\n{SECRET}\n")
    (node / "server.log").write_text(
        f"CREATE USER 'x'@'%' IDENTIFIED BY '{PASSWORD}';\nlogin {peer} from-an-option-file\n"
    )
    (node / "guard" / "guard.log").write_text("killed at the deadline\n")
    return found


def bundle(config: Config, tmp_path: Path) -> dict[str, str]:
    target = tmp_path / "out.tar.gz"
    target.touch(0o644)  # An existing, world-readable bundle.
    pieces = report.host_entries(config, tmp_path / "primacy.toml")
    report.write_archive(target, pieces, Redactor(report.known_secrets(config)))
    assert target.stat().st_mode & 0o777 == 0o600
    with tarfile.open(target) as archive:
        found = {}
        for member in archive.getmembers():
            file = archive.extractfile(member)
            assert file is not None
            found[member.name] = file.read().decode()
        return found


def test_report_contains_no_secret(config: Config, tmp_path: Path) -> None:
    files = bundle(config, tmp_path)
    everything = "\n".join([*files, *files.values()])
    for secret in (*report.known_secrets(config), PASSWORD, WEBHOOK, "from-an-option-file"):
        if len(secret) >= SECRET_MIN:
            assert secret not in everything


def test_report_contains_diagnostics(config: Config, tmp_path: Path) -> None:
    files = bundle(config, tmp_path)
    assert {"out/primacy.toml", "out/versions.txt", "out/a/disk.txt", "out/a/page.txt"} <= set(
        files
    )
    assert "decided reason=fine" in files["out/a/agent.log"]
    assert files["out/a/guard/guard.log"] == "killed at the deadline\n"
    assert 'host = "127.0.0.2"' in files["out/primacy.toml"]
    assert f'ssl_passphrase = "{REMOVED}"' in files["out/primacy.toml"]
    assert "MemTotal" in files["out/host/proc/meminfo"]


def test_report_contains_no_file_from_secrets_directory(config: Config, tmp_path: Path) -> None:
    assert [name for name in bundle(config, tmp_path) if "secret" in name] == []


def test_report_includes_only_end_of_log(config: Config, tmp_path: Path) -> None:
    log = config.state_dir("a") / "agent.log"
    log.write_text("first\n" + "x" * report.TAIL_BYTES + "\nlast\n")
    told = bundle(config, tmp_path)["out/a/agent.log"]
    assert told.endswith("last\n")
    assert "first" not in told


KEYED = {
    "toml": ('password = "s3cr3t value"', f'password = "{REMOVED}"'),
    "option file": ("ssl-passphrase=hunter22", f'ssl-passphrase="{REMOVED}"'),
    "json": ('{"api_token": "abc", "x": 1}', f'{{"api_token": "{REMOVED}", "x": 1}}'),
    "sql": ("IDENTIFIED BY 'pw'", f"IDENTIFIED BY {REMOVED}"),
    "sql hash": ("IDENTIFIED BY PASSWORD '*AB'", f"IDENTIFIED BY PASSWORD {REMOVED}"),
    "url": ("mysql://u:pw@host/db", f"mysql://u:{REMOVED}@host/db"),
    "sql with doubled quotes": ("IDENTIFIED BY 'p''w'", f"IDENTIFIED BY {REMOVED}"),
    "sql plugin": ("identified via ed25519 using 'AB'", f"identified via ed25519 using {REMOVED}"),
    "escaped quotes": (r'password = "a\"b"', f'password = "{REMOVED}"'),
    "an option": ("tell --password hunter22 now", f'tell --password "{REMOVED}" now'),
    "an option in a list": ('["--token", "abc", "x"]', f'["--token", "{REMOVED}", "x"]'),
    "a header": ("Authorization: Bearer abc.def", f"Authorization: Bearer {REMOVED}"),
    "an option that names a file": ("--password-file /p --read", "--password-file /p --read"),
    "an option without a value": ("--no-password --read", "--no-password --read"),
    "a file's name is no secret": ('secret_file = "p.secret"', 'secret_file = "p.secret"'),
    "a method": ('password_encryption = "md5"', 'password_encryption = "md5"'),
    "a switch": ("mysql_native_password = ON", "mysql_native_password = ON"),
    "a limit": ("password_history = 5", "password_history = 5"),
    "a short number": ("password = 4711", f'password = "{REMOVED}"'),
    "a word in a sentence is no key": ("the secret is not here", "the secret is not here"),
}


@pytest.mark.parametrize(("given_text", "expected"), KEYED.values(), ids=KEYED)
def test_values_of_sensitive_keys_are_redacted(given_text: str, expected: str) -> None:
    assert Redactor(()).text(given_text) == expected


def test_lines_with_secrets_are_named_without_their_values() -> None:
    text = 'password_encryption = "md5"\nhba = ["host a b c ldap ldapbindpasswd=x"]\n# token: abc'
    assert secret_lines(text) == ["line 2 (hba)", "line 3"]


secret_texts = st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=SECRET_MIN)


@given(st.lists(secret_texts, min_size=1, max_size=4), st.lists(st.text(max_size=20), max_size=6))
def test_known_secrets_are_redacted_everywhere(secrets: list[str], around: list[str]) -> None:
    text = "".join(part + secrets[i % len(secrets)] for i, part in enumerate(around))
    cleaned = Redactor(secrets).text(text)
    kept = [each for each in secrets if each in cleaned and each not in REMOVED]
    assert kept == []
