"""TLS for the server's client port and for replication, according to the cluster's `tls.mode`."""

import os
import pwd

from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.tls_files import ServerTlsFiles


def tls_files(settings: MariaDbSettings) -> ServerTlsFiles | None:
    """Return the server's copy of its certificate, or None if TLS is off."""
    if settings.network.tls is None:
        return None
    owner = None
    if settings.unix_user is not None and os.geteuid() == 0:
        account = pwd.getpwnam(settings.unix_user)
        owner = account.pw_uid, account.pw_gid
    return ServerTlsFiles(settings.network.tls, settings.state_dir, owner)


def tls_options(settings: MariaDbSettings) -> list[tuple[str, str, str]]:
    """Return the lines of the option file, each as a name, a value and a comment."""
    files = tls_files(settings)
    if files is None:
        return []
    return [
        ("ssl_ca", str(files.ca), ""),
        ("ssl_cert", str(files.pem), ""),
        ("ssl_key", str(files.pem), ""),
        ("tls_version", "TLSv1.2,TLSv1.3", ""),
        ("require_secure_transport", "ON" if settings.network.requires_tls else "OFF", "tls.mode"),
    ]


def replication_tls(settings: MariaDbSettings) -> str:
    """Return the TLS clauses of the statement that points a replica to its upstream."""
    # In the mode `allow`, a node accepts TLS but does not use it for its own connections.
    files = tls_files(settings) if settings.network.client_tls else None
    paths = {"CA": files.ca, "CERT": files.pem, "KEY": files.pem} if files else {}
    prefix = f"{settings.dialect.source}_SSL".upper()
    is_on = int(files is not None)
    literals = {name: str(path).replace("'", "''") for name, path in paths.items()}
    clauses = [f"{prefix}_{name} = '{text}'" for name, text in literals.items()]
    return ", ".join([f"{prefix} = {is_on}", f"{prefix}_VERIFY_SERVER_CERT = {is_on}", *clauses])
