"""Kubernetes: locks in Lease objects as client-go writes them, and a `Store` in one Secret.

The token is the Lease's `leaseTransitions`. The store is a Secret because a cluster's state
includes password hashes.

Every write compares the object's `resourceVersion`, so each is an atomic swap. `HeartbeatLocks`
builds locks from such swaps of a `Record`: the holder keeps rewriting it, and another takes over
once it has stayed the same for its duration.
"""

import os
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from re import fullmatch
from typing import Any

from primacy.clock import Clock
from primacy.coordination.backends.heartbeat import HeartbeatLocks, Record
from primacy.coordination.backends.http import Http, open_http
from primacy.coordination.backends.object_store import OBJECT_NAME, object_store
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock_backend import Holder, LockBackend, by_name
from primacy.coordination.store_locks import ServiceStore
from primacy.coordination.url import StoreUrl
from primacy.errors import Rejected
from primacy.model import Address

SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
_LABEL = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_NAME = rf"{_LABEL}(\.{_LABEL})*"
"""The name of a Kubernetes object, such as `team.nightly-report`."""


@asynccontextmanager
async def open_store(url: StoreUrl, clock: Clock) -> AsyncIterator[DeclaredStore]:
    async with open_http(_with_pod_defaults(url)) as http:
        secret = _Secret(_Objects(http, "api/v1", "secrets"))
        async with object_store(secret, url.scheme, clock) as store:
            yield ServiceStore(store, _Leases(http, clock))


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    async with open_http(_with_pod_defaults(url)) as http:
        yield _Leases(http, clock)


def _with_pod_defaults(url: StoreUrl) -> StoreUrl:
    """If the URL has no host, use the API server and the credentials of the pod's own cluster."""
    if url.members:
        return url
    files = {"tls_ca": f"{SERVICE_ACCOUNT}/ca.crt", "token_file": f"{SERVICE_ACCOUNT}/token"}
    # The API server's certificate is valid for this address, but need not be for the DNS name.
    environment = os.environ  # noqa: TID251 - this is how a pod finds the API server.
    host = environment.get("KUBERNETES_SERVICE_HOST") or "kubernetes.default.svc"
    port = environment.get("KUBERNETES_SERVICE_PORT", "")
    members = {"api": Address(host, int(port) if port.isdecimal() else 443)}
    return replace(url, members=members, options={**files, **url.options})


class _Objects:
    """The objects of one kind. The URL's path is a namespace and then a prefix for their names."""

    def __init__(self, http: Http, group: str, kind: str) -> None:
        if not fullmatch(_NAME, http.url.path.replace("/", ".")):
            raise Rejected(
                "the URL needs a namespace of lower-case letters, digits and hyphens",
                hint="Write kubernetes://HOST:PORT/NAMESPACE, or kubernetes:///NAMESPACE in a pod.",
            )
        namespace, _, prefix = http.url.prefix.partition("/")
        self._http = http
        self._path = f"/{group}/namespaces/{namespace}/{kind}"
        self._prefix = prefix.replace("/", ".")

    async def get(self, name: str) -> Any:
        reply = await self._http.request("GET", f"{self._path}/{self._prefix}{name}", accept=[404])
        return None if reply.status == 404 else reply.json()

    async def put(self, name: str, metadata: dict[str, Any], **fields: object) -> bool:
        """Create the object, or replace the version in `metadata`. Return False on a conflict."""
        name = self._prefix + name
        method, path = ("PUT", f"{self._path}/{name}") if metadata else ("POST", self._path)
        body = {"metadata": metadata | {"name": name}, **fields}
        return (await self._http.request(method, path, json=body, accept=[409])).status != 409

    async def all(self) -> dict[str, Any]:
        """The objects under the prefix, by name."""
        items = (await self._http.request("GET", self._path)).json()["items"]
        named = ((each["metadata"]["name"], each) for each in items)
        prefix = self._prefix
        return {name.removeprefix(prefix): each for name, each in named if name.startswith(prefix)}


class _Secret:
    """The `Register` for `object_store`: the field `state` of one Secret."""

    def __init__(self, objects: _Objects) -> None:
        self._objects = objects
        self._last: Any = None
        """The Secret as it was last read. A write keeps all that others have added to it."""

    async def read(self) -> tuple[bytes | None, str | None]:
        """Return the data and its version, or two Nones if the Secret does not exist."""
        found = self._last = await self._objects.get(OBJECT_NAME)
        if found is None:
            return None, None
        data = b64decode(found.get("data", {}).get("state", ""))
        return data, found["metadata"]["resourceVersion"]

    async def swap(self, version: str | None, data: bytes) -> bool:
        """Write if the Secret still has `version`, or create it. Return whether that worked."""
        state = {"state": b64encode(data).decode()}
        if not version:
            return await self._objects.put(OBJECT_NAME, {}, data=state)
        secret = self._last
        if secret is None or secret["metadata"]["resourceVersion"] != version:
            secret = await self._objects.get(OBJECT_NAME)
        if secret is None or secret["metadata"]["resourceVersion"] != version:
            return False
        fields = {"type": secret["type"], "data": secret.get("data", {}) | state}
        return await self._objects.put(OBJECT_NAME, secret["metadata"], **fields)


class _Leases(HeartbeatLocks):
    name_pattern = _NAME
    name_rule = "lower-case letters, digits, hyphens and dots, as in a host name"

    def __init__(self, http: Http, clock: Clock) -> None:
        super().__init__(clock)
        self._objects = _Objects(http, "apis/coordination.k8s.io/v1", "leases")

    async def read(self, name: str) -> Record:
        lease = await self._objects.get(name)
        return Record() if lease is None else _record_of(lease)

    async def write(self, name: str, old: Record, new: Record) -> bool:
        """Replace `old` by `new`, or return False if the Lease has changed since it was read."""
        # `source` is the whole Lease as it was read, so fields that others have set are kept.
        lease = old.source or {"metadata": {}, "spec": {}}
        now = datetime.fromtimestamp(self._clock.wall_s(), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = lease["spec"] | {
            "holderIdentity": new.owner,
            # client-go notices a renewal only when renewTime reaches another whole second, so a new
            # holder, whose record has no version, adds one second. Renewals keep that duration.
            "leaseDurationSeconds": int(new.ttl_s) + (new.version is None),
            "leaseTransitions": new.token,
            "renewTime": now,
        }
        if new.owner != old.owner:
            spec["acquireTime"] = now
        return await self._objects.put(name, lease["metadata"], spec=spec)

    async def holders(self) -> list[Holder]:
        leases = await self._objects.all()
        return by_name(_record_of(lease).holder(name) for name, lease in leases.items())


def _record_of(lease: Any) -> Record:
    spec = lease["spec"]
    return Record(
        owner=spec.get("holderIdentity", ""),
        ttl_s=spec.get("leaseDurationSeconds", 0),
        token=spec.get("leaseTransitions", 0),
        version=lease["metadata"]["resourceVersion"],
        source=lease,
    )
