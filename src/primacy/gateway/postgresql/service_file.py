"""The file from which a gateway takes its options when it runs as a service."""

import tomllib
from pathlib import Path
from typing import Annotated

import msgspec

from primacy.errors import Rejected
from primacy.gateway.postgresql.place import SESSIONS_LIMIT, SESSIONS_MAX, WORKERS_MAX
from primacy.textfile import read_text

FILE_NAME = "gateway.toml"
PORT = 6432


class GatewayFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of `primacy shard serve`. Paths are relative to the file, also in the URL."""

    cluster: Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9-]{0,30}$")]
    """The cluster that holds the map. It names the systemd unit."""
    url: str
    host: str = "127.0.0.1"
    port: Annotated[int, msgspec.Meta(ge=0, le=65_535)] = PORT
    workers: Annotated[int, msgspec.Meta(ge=0, le=WORKERS_MAX)] = 0
    """0 means one for each core, up to 8."""
    max_sessions: Annotated[int, msgspec.Meta(ge=1, le=SESSIONS_LIMIT)] = SESSIONS_MAX
    tls_cert: str = ""
    tls_key: str = ""


def load_file(path: Path) -> GatewayFile:
    try:
        return msgspec.convert(tomllib.loads(read_text(path)), GatewayFile)
    except (OSError, ValueError, RecursionError, msgspec.ValidationError) as error:
        hint = "Correct it, or write it again with `primacy shard gateway`."
        raise Rejected(f"cannot use {path}: {error}", hint=hint) from None
