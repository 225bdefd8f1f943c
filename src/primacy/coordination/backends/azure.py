"""Azure Blob Storage locks: a lease on a blob, with the token counted in the blob's metadata."""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import quote, unquote

from azure.core import MatchConditions, exceptions
from azure.identity import DefaultAzureCredential
from azure.storage.blob import BlobLeaseClient, ContainerClient

from primacy.clock import Clock
from primacy.coordination.lock_backend import (
    Busy,
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    PathLockBackend,
    by_name,
)
from primacy.coordination.url import StoreUrl
from primacy.errors import OutcomeUnknown, Rejected
from primacy.net.threads import in_new_thread

REPLY_S = 5.0
_REFUSED = object()
"""The result of a request for which the blob or its lease was not in the required state."""
_HINT = "Write azure://ACCOUNT/CONTAINER, and check the credentials and that the container exists."


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    account = url.hosts[0].host
    key = url.secret("password")
    container, _, prefix = url.prefix.partition("/")
    try:
        client = ContainerClient(
            url.options.get("endpoint", f"https://{account}.blob.core.windows.net"),
            container,
            {"account_name": account, "account_key": key} if key else DefaultAzureCredential(),
            retry_total=0,
            connection_timeout=REPLY_S,
            read_timeout=REPLY_S,
            connection_verify=url.options.get("tls_ca", True),
        )
    except ValueError as error:
        raise Rejected(f"cannot use {url}: {error}", hint=_HINT) from error
    with client:
        yield _Locks(client, prefix, clock)


async def _call(method: Callable[..., Any], *arguments: object, **options: object) -> Any:
    """Run a method of Azure's blocking client in a thread, and translate its errors.

    Return its result, or `_REFUSED` for a conflict, a failed precondition or a missing blob.
    """
    try:
        return await in_new_thread(method, *arguments, **options)
    except exceptions.HttpResponseError as error:
        status = error.status_code or 400
        code = getattr(error, "error_code", None)
        if status in (409, 412) or code == "BlobNotFound":
            return _REFUSED
        usual_kind = OutcomeUnknown if status >= 500 or status == 408 else Rejected
        kind = Busy if status in (429, 503) else usual_kind
        reason = str(error).partition("\n")[0]
        raise kind(f"Azure refused the request: {reason}", hint=_HINT) from error
    except exceptions.AzureError as error:
        raise OutcomeUnknown(f"Azure is unavailable: {error}", hint="Retry.") from error


class _Locks(PathLockBackend):
    guarantees = frozenset({LockGuarantee.SURVIVES_FAILOVER, LockGuarantee.SERVER_EXPIRY})
    ttl_min_s = 15
    ttl_max_s = 60

    def __init__(self, container: Any, prefix: str, clock: Clock) -> None:
        self._container = container
        self._prefix = prefix
        self._clock = clock

    def _blob(self, name: str) -> Any:
        return self._container.get_blob_client(self._prefix + name)

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self._blob(request.name))

    async def holder(self, name: str) -> Holder | None:
        blob = await _call(self._blob(name).get_blob_properties)
        return None if blob is _REFUSED else _holder(name, blob)

    async def holders(self) -> list[Holder]:
        prefix = self._prefix
        blobs = self._container.list_blobs(name_starts_with=prefix or None, include=["metadata"])
        holders = (_holder(blob.name.removeprefix(prefix), blob) for blob in blobs)
        listed: list[Holder] = await _call(by_name, holders)
        return listed

    async def break_lock(self, name: str) -> None:
        await _call(BlobLeaseClient(self._blob(name)).break_lease, lease_break_period=0)


def _holder(name: str, blob: Any) -> Holder | None:
    if blob.lease.status != "locked":
        return None
    metadata = blob.metadata or {}
    token = int(metadata.get("primacytoken", 0))
    return Holder(name, unquote(metadata.get("primacyholder", "")), token or None)


class _Candidate(Candidate):
    def __init__(self, request: LockRequest, clock: Clock, blob: Any) -> None:
        super().__init__(request, clock)
        self._blob = blob

    @property
    def _lease(self) -> Any:
        """The blob's lease, under an id that is the same for every attempt of this request."""
        return BlobLeaseClient(self._blob, str(uuid.UUID(self.request.nonce)))

    async def acquire(self) -> int | None:
        """Take the blob's lease, and then count the token up in its metadata under that lease."""
        if not await _call(self._blob.exists):
            await _call(self._blob.upload_blob, b"", overwrite=False)
        if await _call(self._lease.acquire, lease_duration=int(self.ttl_s)) is _REFUSED:
            return None
        blob = await _call(self._blob.get_blob_properties)
        if blob is _REFUSED:
            return None
        token = int(blob.metadata.get("primacytoken", 0)) + 1
        own_metadata = {"primacytoken": str(token), "primacyholder": quote(self.request.value)}
        written = await _call(
            self._blob.set_blob_metadata,
            blob.metadata | own_metadata,
            lease=self._lease,
            etag=blob.etag,
            match_condition=MatchConditions.IfNotModified,
        )
        return None if written is _REFUSED else token

    async def renew(self) -> None:
        if await _call(self._lease.renew) is _REFUSED:
            raise self.lost()

    async def release(self) -> None:
        await _call(self._lease.release)
