"""The HTTP API's named tokens. The store and the nodes' files hold only their hashes."""

import hashlib
import re
import secrets
from collections.abc import Callable
from pathlib import Path

import msgspec

from primacy.cluster.features import require_current
from primacy.config import Config
from primacy.coordination.api import Txn, unchanged
from primacy.errors import AlreadyDone, Rejected
from primacy.model import NodeId
from primacy.security.records import TOKENS_KEY, Records

FILE_NAME = "api-tokens.json"
"""A node's copy, in its state directory, so that tokens work without a majority."""
DEFAULT = "default"
"""The name of the token in `api.token_file`."""
TOKENS_MAX = 100
APPLIED_WITHIN_S = 15.0

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


class Token(msgspec.Struct, frozen=True):
    digest: str
    is_read_only: bool
    added_s: float


class Tokens(msgspec.Struct, frozen=True):
    version: int = 0
    """Rises with each change, so that a node's file can be compared with the store."""
    named: dict[str, Token] = {}
    revoked: tuple[str, ...] = ()
    """The hashes of tokens from `api.token_file` that have been removed."""

    def is_revoked(self, secret: str) -> bool:
        return digest_of(secret) in self.revoked

    def name_of(self, secret: str) -> str:
        digest = digest_of(secret)
        return next((name for name, each in self.named.items() if each.digest == digest), "")


def digest_of(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def new_secret() -> str:
    return secrets.token_hex(32)


def read_tokens(path: Path) -> Tokens:
    """Read a node's copy. Raises `OSError` or `msgspec.DecodeError` if it is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Tokens)
    except UnicodeError as error:
        raise msgspec.DecodeError(str(error)) from error


def with_token(tokens: Tokens, name: str, token: Token) -> Tokens:
    if not _NAME.fullmatch(name):
        raise Rejected(
            f"{name[:70]!r} is not a valid name",
            hint="Use up to 64 letters, digits, dots, hyphens and underscores.",
        )
    if name == DEFAULT or name in tokens.named:
        raise Rejected(f"the name {name} is taken", hint="Choose another name.")
    if len(tokens.named) >= TOKENS_MAX:
        raise Rejected(f"a cluster can have {TOKENS_MAX} tokens", hint="Remove one first.")
    return msgspec.structs.replace(tokens, named={**tokens.named, name: token})


def without_token(tokens: Tokens, name: str, default_secret: str) -> Tokens:
    """Remove a named token, or revoke `default_secret`, the token in `api.token_file`."""
    if name == DEFAULT and not tokens.is_revoked(default_secret):
        return msgspec.structs.replace(tokens, revoked=(*tokens.revoked, digest_of(default_secret)))
    if name not in tokens.named:
        raise AlreadyDone(f"there is no token {name[:70]!r}")
    named = {each: token for each, token in tokens.named.items() if each != name}
    return msgspec.structs.replace(tokens, named=named)


async def stored_tokens(records: Records) -> Tokens:
    tokens, _ = await records.get(TOKENS_KEY, Tokens)
    return tokens or Tokens()


async def change_tokens(
    config: Config, records: Records, change: Callable[[Tokens], Tokens]
) -> list[NodeId]:
    """Store `change(tokens)`, and return the nodes that have not applied it yet."""
    await require_current(records.store)
    while True:
        before, mod = await records.get(TOKENS_KEY, Tokens)
        before = before or Tokens()
        after = msgspec.structs.replace(change(before), version=before.version + 1)
        txn = Txn((unchanged(TOKENS_KEY, mod),), (records.put(TOKENS_KEY, after),))
        if (await records.store.txn(txn)).is_success:
            break
    applied = await records.reports(
        config.members, lambda each: each.tokens_version >= after.version, APPLIED_WITHIN_S
    )
    return [node for node in config.members if node not in applied]
