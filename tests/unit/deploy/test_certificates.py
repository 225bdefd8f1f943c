"""Certificates last as long as their CA, and a deployment renews those that do not."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509

from primacy.cli.main import exit_code_of
from primacy.config import load
from primacy.deploy import remote_files
from primacy.deploy.certificates import Renewal, is_due
from primacy.net.tls import Identity, Kind
from primacy.security import authority, bundles
from primacy.security.authority import Authority
from primacy.security.inspection import catch_up, is_valid, shares_key, tls_problems
from primacy.security.successors import advanced

NODE = Identity(Kind.NODE, "a")
CA, EARLIER_CA = Authority.create("shop"), Authority.create("shop")


@pytest.fixture
def config(tmp_path):
    assert (
        exit_code_of(["init", "--name=shop", "--node=a=127.0.0.1", "--tls", f"-c{tmp_path}"]) == 0
    )
    return load(tmp_path / "primacy.toml")


def test_node_has_a_certificate_that_apple_accepts_in_every_week_of_its_ca():
    content = first = CA.issue(NODE)
    now, end = datetime.now(UTC), CA.certificate.not_valid_after_utc
    while now < end:
        content = advanced(content, now)
        (used,) = x509.load_pem_x509_certificates(content)
        assert used.not_valid_before_utc < now
        assert used.not_valid_after_utc >= min(end, now + timedelta(days=90))
        assert used.not_valid_after_utc - used.not_valid_before_utc < timedelta(days=825)
        now += timedelta(weeks=1)
    corrected_clock = advanced(content, datetime.now(UTC))
    assert x509.load_pem_x509_certificate(corrected_clock) == x509.load_pem_x509_certificate(first)


def test_administrators_certificate_lasts_as_long_as_the_ca():
    own = x509.load_pem_x509_certificate(CA.issue(bundles.ADMIN))
    assert own.not_valid_after_utc == CA.certificate.not_valid_after_utc


def test_node_that_was_down_for_years_starts_with_a_successor(config, monkeypatch):
    monkeypatch.setattr(authority, "CLOCK_SKEW", timedelta(days=2000))
    bundles.issue_node(config, "a")
    assert not is_valid(config.node_tls("a"))
    catch_up(config.node_tls("a"))
    assert is_valid(config.node_tls("a"))


@pytest.mark.parametrize(
    ("issuer", "days", "expected"),
    [
        (CA, None, False),
        (CA, 90, False),
        (CA, 29, True),
        (CA, 0, True),
        (CA, 825, False),
        (EARLIER_CA, 825, False),
        (EARLIER_CA, 29, True),
        (Authority.create("shop"), None, True),
    ],
)
def test_which_certificates_are_renewed(issuer, days, expected):
    chain = x509.load_pem_x509_certificates(issuer.issue(NODE, days=days))
    assert is_due(chain, [EARLIER_CA.certificate, CA.certificate], CA) is expected


def test_renewal_keeps_the_key_on_the_host(config):
    bundles.issue_node(config, "a", days=0)
    tls = config.node_tls("a")
    sent = remote_files.certificates(path=tls.cert_file)
    assert "PRIVATE" not in sent
    key = x509.load_pem_x509_certificate(sent.encode()).public_key()
    remote_files.write_pem(
        path=tls.cert_file, pem=bundles.authority_of(config).certify(NODE, key, []).decode()
    )
    assert is_valid(tls)
    assert Path(tls.cert_file).stat().st_mode & 0o077 == 0


@pytest.fixture
def with_server(tmp_path):
    line = "init --name=shop --engine=postgresql --node=a=127.0.0.1 --tls"
    assert exit_code_of([*line.split(), f"-c{tmp_path}"]) == 0
    return load(tmp_path / "bundles/a/primacy.toml")


def test_database_server_shares_a_key_without_its_own_or_with_an_earlier_ca(
    with_server, monkeypatch
):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    tls = with_server.node_tls("a")
    assert not shares_key(with_server, "a")
    trusted = Path(tls.ca_file).read_bytes()
    Path(tls.ca_file).write_bytes(trusted + authority.chain_pem([EARLIER_CA.certificate]))
    assert shares_key(with_server, "a")
    Path(tls.ca_file).write_bytes(trusted)
    Path(tls.database.cert_file).unlink()
    assert shares_key(with_server, "a")


def test_a_nodes_certificate_is_refused_in_place_of_its_databases(with_server):
    tls = with_server.node_tls("a")
    assert not list(tls_problems(with_server, "a"))
    Path(tls.database.cert_file).write_bytes(Path(tls.cert_file).read_bytes())
    [problem] = tls_problems(with_server, "a")
    assert "for node a, not for database a" in str(problem)


async def test_renewal_over_ssh_includes_the_database_server(with_server, tmp_path):
    async def call(task, **arguments):
        return task(**arguments)

    config = load(tmp_path / "primacy.toml")
    bundles.write_bundle(config, (tmp_path / "primacy.toml").read_text(), "a", days=0)
    assert len(list(tls_problems(with_server, "a"))) == 2
    renewal = Renewal(config, {"127.0.0.1": SimpleNamespace(call=call, show=lambda _: None)})
    await renewal.read("127.0.0.1", with_server.directory)
    assert await renewal.carry_out() == ["a"]
    assert not list(tls_problems(with_server, "a"))


def test_key_of_a_retired_ca_issues_nothing(config, capfd):
    (config.directory / bundles.CA_KEY_FILE).write_bytes(EARLIER_CA.pem())
    assert exit_code_of(["certs", "issue", "--node=a", f"-c{config.directory}"]) == 2
    assert "certs rotate --ca" in capfd.readouterr().err
