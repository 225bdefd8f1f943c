"""The files that a configuration names and that every host needs, apart from certificates.

`primacy deploy` copies the files of this list to the hosts. They also go into each node's *bundle*,
the directory with its configuration and keys.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from primacy.backup.credentials import key_files, read_credentials
from primacy.config.loader import LOGINS_NAME
from primacy.config.sections import Config
from primacy.errors import Rejected

_RESERVED = re.compile(r"(.*/)?\..*|ca/ca\.key.*|bundles/.*|tls/(admin|node-|user-).*", re.I | re.S)
"""Hidden paths, and the places where primacy keeps private keys, such as `tls/admin.pem`."""


@dataclass(frozen=True, slots=True)
class NamedFile:
    key: str
    """The setting that names the file."""
    name: str
    """The path as it is configured, which is usually relative to the configuration file."""
    is_replaceable: bool = False
    """Whether its content may change while the cluster runs, because the nodes read it again."""
    is_reserved: bool = False
    """Whether it is hidden or may have a private key, so that it is never copied."""

    @property
    def is_portable(self) -> bool:
        """Whether it is inside the configuration's directory, and may be copied."""
        path = Path(os.path.normpath(self.name))
        return not (path.is_absolute() or ".." in path.parts or self.is_reserved)


def is_reserved(config: Config, name: str, *, as_key_of: str = "") -> bool:
    """Whether a file must never travel between the administrator's directory and a host.

    The configuration may have come from a host, which must not choose such a file. With
    `as_key_of`, the question is about the certificate or key of that node.
    """

    def relative(path: str) -> str:
        return os.path.relpath(config.directory / path, config.directory)

    name = relative(name)
    node_files = [config.node_tls(node) for node in config.members if not as_key_of]
    keys = [config.tls.admin_file, *(each.key_file or each.cert_file for each in node_files)]
    keys += [each.database.cert_file for each in node_files]
    if name in map(relative, [LOGINS_NAME, *keys]):
        return True
    is_nodes_own = bool(as_key_of) and str(Path(name).with_suffix("")) == f"tls/node-{as_key_of}"
    return not (is_nodes_own or name.startswith("../")) and _RESERVED.fullmatch(name) is not None


def named_files(config: Config) -> list[NamedFile]:
    """Return the files, whether or not they exist on this machine."""
    sqlite = config.sqlite
    files = [
        NamedFile("cluster.secret_file", config.cluster.secret_file),
        NamedFile("api.token_file", config.api.token_file),
        NamedFile("sqlite.users_file", sqlite.users_file),
        *(NamedFile("sqlite.functions", each) for each in sqlite.functions if each.endswith(".py")),
        *(NamedFile("sqlite.extensions", each) for each in sqlite.extensions),
        NamedFile("backup.key_file", config.backup.key_file),
        NamedFile("backup.credentials_file", config.backup.credentials_file, is_replaceable=True),
        *_storage_keys(config),
        NamedFile("notify.webhook_file", config.notify.webhook_file, is_replaceable=True),
        NamedFile("notify.heartbeat_file", config.notify.heartbeat_file, is_replaceable=True),
    ]
    return [replace(it, is_reserved=is_reserved(config, it.name)) for it in files if it.name]


def _storage_keys(config: Config) -> Iterator[NamedFile]:
    if name := config.backup.credentials_file:
        with suppress(Rejected):  # Opening the archive reports an unreadable file.
            for key, path in key_files(read_credentials(config.directory / name)).items():
                yield NamedFile(key.upper(), str(Path(name).parent / path), is_replaceable=True)
