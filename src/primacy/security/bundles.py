"""Certificate files beside the configuration file, and the bundle that each host receives.

A bundle is a directory with everything that one node needs to start. It never contains the CA
key, the administrator's certificate or the key of another host.

The *authority* is the cluster's CA with its key. A node has a certificate for its agent and, unless
the engine is built in, another for its database server.
"""

import os
import secrets
from pathlib import Path

from primacy.config import SECRET_BYTES, Config
from primacy.config.named_files import is_reserved, named_files
from primacy.engines.first_user import FIRST_USER_FILE
from primacy.errors import Rejected
from primacy.net.tls import Identity, Kind, Tls
from primacy.runtime.files import PRIVATE, replace_file
from primacy.security.authority import Authority, chain_pem, read_certificates

CA_KEY_FILE = "ca/ca.key"
TOKEN_FILE = "primacy.token"
BUNDLES = "bundles"
PUBLIC = 0o644
"""The mode of files that hold no secret."""
ADMIN = Identity(Kind.ADMIN, "admin")


def authority_of(config: Config) -> Authority:
    """Load the cluster's CA, or raise `Rejected` if its key is not on this host."""
    path = config.directory / CA_KEY_FILE
    authority = Authority.load(config.cluster.name, path)
    if not _is_trusted(authority, config):
        raise Rejected(
            f"{path} is the key of a CA that {config.tls.ca_file} does not contain",
            hint="Use the current key. If that is lost, run `primacy certs rotate --ca`.",
        )
    return authority


def current_authority(config: Config) -> Authority | None:
    """Return the CA, or None if its key is not here, or belongs to a CA that has been retired."""
    if not (path := config.directory / CA_KEY_FILE).exists():
        return None
    authority = Authority.load(config.cluster.name, path)
    return authority if _is_trusted(authority, config) else None


def _is_trusted(authority: Authority, config: Config) -> bool:
    """Whether the file of trusted CAs contains this one, or has not been written yet."""
    ca_file = config.directory / config.tls.ca_file
    return not ca_file.exists() or authority.certificate in read_certificates(ca_file)


def save_authority(config: Config, authority: Authority) -> None:
    """Store a new CA's key, and the administrator's certificate from it."""
    write_file(config.directory / CA_KEY_FILE, authority.pem())
    write_file(config.directory / config.tls.admin_file, authority.issue(ADMIN))


def create_certificates(config: Config) -> None:
    """Create whichever are missing of the CA and the administrator's and nodes' certificates."""
    key = config.directory / CA_KEY_FILE
    ca = config.directory / config.tls.ca_file
    if not ca.exists():
        if not key.exists():
            write_file(key, Authority.create(config.cluster.name, has_separate_keys=True).pem())
        write_file(ca, chain_pem([authority_of(config).certificate]), mode=PUBLIC)
    for node in config.members:
        if not Path(config.node_tls(node).cert_file).exists():
            issue_node(config, node)
    admin = config.directory / config.tls.admin_file
    if key.exists() and not admin.exists():
        write_file(admin, authority_of(config).issue(ADMIN))


def create_secret(path: Path) -> bool:
    """Write a random secret unless the file exists, and return whether it is new."""
    if path.exists():
        return False
    write_file(path, secrets.token_hex(SECRET_BYTES).encode() + b"\n")
    return True


def certified_hosts(config: Config) -> list[str]:
    """The names in a node's certificate: a client can reach any node through any router."""
    hosts = [node.host for node in config.nodes.values()]
    return [*hosts, *config.tls.extra_hosts, "localhost", "127.0.0.1", "::1"]


def issue_node(config: Config, node: str, *, days: int | None = None) -> None:
    """Write new keys and certificates for a node of `config` and for its database server."""
    authority, hosts, tls = authority_of(config), certified_hosts(config), config.node_tls(node)
    if not config.engine.is_builtin:
        write_credentials(tls.database, authority.issue(Identity(Kind.DATABASE, node), hosts, days))
    write_credentials(tls, authority.issue(Identity(Kind.NODE, node), hosts, days))


def write_credentials(tls: Tls, pem: bytes) -> None:
    """Store a certificate chain and its key, in one file or two as configured."""
    if tls.key_file:
        pem, marker, key = pem.partition(b"-----BEGIN PRIVATE")
        write_file(Path(tls.key_file), marker + key)
    write_file(Path(tls.cert_file), pem)


def write_bundle(
    config: Config,
    text: str,
    node: str,
    *,
    name: str = "primacy.toml",
    days: int | None = None,
) -> Path:
    """Write `bundles/NODE` with `text` as its configuration file, and return the directory.

    If the CA key is here, the certificates are issued anew, because the local copies may predate a
    rotation. Files that the configuration names outside its own directory are left out, and so are
    those that must never reach a host (`is_reserved`). The certificates of all nodes on the same
    host are included.
    """
    # `named_files` are the other files to which the configuration refers, such as secrets.
    files = [config.api.token_file or TOKEN_FILE, *(each.name for each in named_files(config))]
    files = [each for each in (*files, FIRST_USER_FILE) if not is_reserved(config, each)]
    has_ca_key = current_authority(config) is not None
    for other in config.members:
        if config.node(other).host == config.node(node).host:
            tls = config.node_tls(other)
            if has_ca_key or (config.tls.mode != "off" and not Path(tls.cert_file).exists()):
                issue_node(config, other, days=days)
            files += [tls.cert_file, tls.key_file, tls.database.cert_file]
            files += [] if is_reserved(config, tls.ca_file) else [tls.ca_file]
    base = Path(os.path.normpath(config.directory))
    bundle = base / BUNDLES / node
    (bundle / FIRST_USER_FILE).unlink(missing_ok=True)  # It may be that of an earlier cluster.
    write_file(bundle / name, text.encode(), mode=PUBLIC)
    for source in {Path(os.path.normpath(base / each)) for each in files}:
        if source.is_file() and source.is_relative_to(base):
            # A private file stays private, and none gets more rights than `PUBLIC`.
            mode = source.stat().st_mode & PUBLIC
            write_file(bundle / source.relative_to(base), source.read_bytes(), mode=mode)
    return bundle


def write_file(path: Path, content: bytes, *, mode: int = PRIVATE) -> None:
    """Replace a file atomically, keeping its owner."""
    path.parent.mkdir(parents=True, exist_ok=True)
    was = path.stat() if os.geteuid() == 0 and path.exists() else None
    replace_file(path, [content], mode=mode, owner=(was.st_uid, was.st_gid) if was else None)
