"""The connection layer, router authentication and passwords, without a whole cluster."""

import asyncio
import random
import ssl
from contextlib import closing

import pytest
from tests.integration.routing.conftest import WITHIN_S, World
from tests.integration.sqlite.serving import Served
from tests.polling import eventually
from tests.ports import free_ports
from tests.resolver import resolver as resolver

from primacy.errors import PrimacyError, Rejected
from primacy.model import Address
from primacy.net.network import Network, connect
from primacy.net.tls import Identity, Kind, Tls, TlsSession, is_client_hello
from primacy.net.versions import Versions
from primacy.security.authority import Authority, chain_pem
from primacy.security.bundles import write_credentials
from primacy.sqlwire import scram
from primacy.wire import encode_frame

pytestmark = pytest.mark.integration

CA = Authority.create("shop")


def files(folder, *, issuer=CA, kind=Kind.NODE, days=1):
    (folder / "ca.crt").write_bytes(chain_pem([CA.certificate]))
    tls = Tls(*(str(folder / name) for name in ("ca.crt", "a.crt", "a.key")), "shop")
    write_credentials(tls, issuer.issue(Identity(kind, "a"), ["a.example"], days))
    return tls


def handshake(client_tls, server_tls):
    client, server = TlsSession(client_tls, is_server=False), TlsSession(server_tls, is_server=True)
    while not server.is_established:
        client.decrypt(server.output())
        server.decrypt(client.output())
    return client, server


@pytest.mark.parametrize(
    ("server", "client", "reason"),
    [
        ({"issuer": Authority.create("shop")}, {}, "issuer"),
        ({"days": -0.5}, {}, "expired"),
        ({"kind": Kind.ADMIN}, {}, "purpose"),
        ({}, {"cluster": "other"}, "for cluster 'shop'"),
        ({}, {"server_name": "b.example"}, "mismatch"),
    ],
)
def test_a_client_refuses_the_wrong_server(tmp_path, server, client, reason):
    tls = files(tmp_path, **server)
    with pytest.raises(ssl.SSLCertVerificationError, match=reason):
        handshake(Tls(tls.ca_file, **client), tls)


def test_a_database_servers_certificate_does_not_pass_for_a_nodes(tmp_path):
    tls = files(tmp_path, kind=Kind.DATABASE)
    with pytest.raises(ssl.SSLCertVerificationError, match="for database a, not for a node"):
        handshake(tls, tls)


def test_records_survive_any_segmentation(tmp_path):
    tls, rng = files(tmp_path), random.Random(1)
    client, server = handshake(tls, tls)
    for _ in range(100):
        parts = [rng.randbytes(rng.choice((1, 100, 16384, 40000))) for _ in range(3)]
        data = b"".join(map(client.encrypt, parts))
        cut = rng.choice((rng.randrange(len(data)), -1))
        assert server.decrypt(data[:cut]) + server.decrypt(data[cut:]) == b"".join(parts)


def test_a_frame_is_never_taken_for_a_tls_handshake():
    assert not is_client_hello(encode_frame(bytes(0x010316)))


def test_the_newest_common_version_is_chosen():
    versions = Versions("test", 2, 4)
    assert [versions.agree(*offer) for offer in ((1, 3), (3, 9), (2,))] == [3, 4, 2]
    for offer in ((1,), (5, 6)):
        with pytest.raises(Rejected, match="versions 2 to 4"):
            versions.agree(*offer)


def test_a_node_binds_its_listen_address_and_a_name_that_moves_is_followed_at_once(
    tmp_path, resolver
):
    tls, address = files(tmp_path), Address("a.example", free_ports(1)[0])
    hosts = ["127.0.0.2", "127.0.0.3"]

    class Greeter(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(transport.get_extra_info("sockname")[0].encode())
            transport.close()

    async def visit(host):
        resolver.addresses[address.host] = [host]
        network, reader = Network(mode="require", tls=tls, listen_host=host), asyncio.StreamReader()
        async with await network.listen(address, Greeter, name="test"):
            await connect(address, asyncio.StreamReaderProtocol(reader), tls)
            return (await reader.read()).decode()

    with asyncio.Runner() as runner:
        assert [runner.run(visit(host)) for host in hosts] == ["127.0.0.2", "127.0.0.3"]


async def test_routers_recognise_each_other_by_the_secret_and_not_by_the_address():
    async with asyncio.timeout(WITHIN_S), (world := World()):
        await world.lead("a", 1)
        await world.start("a", secret=b"right")
        await world.start("b", secret=b"right")
        assert await (await world.connect("b")).line() == b"i am a\n"
        await world.start("c", secret=b"wrong")
        await world.connect("c")
        await eventually(lambda: "router-stranger" in world.names(), "c is refused")


def test_old_and_normalised_passwords_work_from_a_users_file_with_a_bom(tmp_path, monkeypatch):
    new = scram.verifier_of("e\u0301", salt=b"salt")
    with monkeypatch.context() as release_0_1:
        release_0_1.setattr(scram, "saslprep", str)
        old = scram.verifier_of("e\u0301", salt=b"salt")
    (tmp_path / "users").write_text(f"old {old}\nnew {new}\n", encoding="utf-8-sig")
    with Served(tmp_path, users_path=str(tmp_path / "users")) as server:
        for user, password in (("old", "e\u0301"), ("new", "e\u0301"), ("new", "\u00e9")):
            with closing(server.connect(user=user, password=password)) as db:
                assert db.execute("SELECT 1").fetchone() == (1,)
        with pytest.raises(PrimacyError, match="wrong user or password"):
            server.connect(user="new", password="a\u0301")
        with pytest.raises(PrimacyError, match="does not offer TLS"):
            server.connect(tls_ca=files(tmp_path).ca_file, connect_timeout_s=3)
    with pytest.raises(Rejected, match="4095 iterations"):
        scram.proof_of("x", salt=b"salt", iterations=4095, transcript=b"")


@pytest.mark.parametrize("kind", Kind)
def test_open_connection_ends_when_its_authority_is_retired(tmp_path, monkeypatch, kind):
    monkeypatch.setattr("primacy.net.tls.TRUST_CHECK_S", 0)
    (tmp_path / "client").mkdir()
    tls = files(tmp_path)
    client, server = handshake(files(tmp_path / "client", kind=kind), tls)
    newer = Authority.create("shop", previous=CA).certificate
    (tmp_path / "ca.crt").write_bytes(chain_pem([CA.certificate, newer]))
    assert server.decrypt(client.encrypt(b"request")) == b"request"
    (tmp_path / "ca.crt").write_bytes(chain_pem([newer]))
    with pytest.raises(ssl.SSLCertVerificationError, match="has been retired"):
        server.decrypt(client.encrypt(b"request"))


def test_a_client_without_a_key_gets_no_advice_about_keys(tmp_path):
    files = Tls(ca_file=str(tmp_path / "ca.crt"))
    with pytest.raises(Rejected, match=r"Correct the path, or copy the missing file there\.$"):
        files.context(is_server=False)
    (tmp_path / "ca.crt").write_text("not a certificate")
    with pytest.raises(Rejected, match=r"They must be readable PEM files\.$"):
        files.context(is_server=False)
