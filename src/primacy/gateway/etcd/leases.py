"""etcd's Lease service.

Each etcd lease is a store lease with a record that maps its id. Leases without a record, such as
the primary's, cannot be reached through this API.

The records are read from the *mirror*, this process's copy of the store, and `sync` waits until
that is current.

A `Caller` is the client with its user and its `grants`, the key prefixes that it may read and
write. In a record, `id` is the etcd lease and `lease` is the store's.
"""

import secrets
from contextlib import suppress

import msgspec

from primacy.coordination.api import LEASE_TTL_MAX_S, Put, Txn, absent
from primacy.errors import LeaseLost, Rejected
from primacy.gateway.etcd.failures import Failure
from primacy.gateway.etcd.keys import LEASES_PREFIX, Span
from primacy.gateway.etcd.messages import Message, pb
from primacy.gateway.etcd.mirror import Caller, LeaseRecord

TTL_MIN_S = 2
"""etcd raises shorter leases to this."""


async def grant(caller: Caller, request: Message) -> Message:
    if not caller.grants.write:
        raise Failure.DENIED.error()
    if request.TTL > LEASE_TTL_MAX_S:
        raise Failure.TTL_TOO_LARGE.error()
    # Unless the client has chosen one, take a random id that is positive and never 0.
    lease_id = request.ID or secrets.randbits(62) | 1 << 62
    record = LeaseRecord(lease_id, max(request.TTL, TTL_MIN_S), caller.user)
    store = caller.mirror.store
    key = f"{LEASES_PREFIX}{lease_id}"
    lease = (await store.grant(record.ttl_s)).lease
    put = Put(key, msgspec.json.encode(record), lease)
    try:
        result = await store.txn(Txn((absent(key),), (put,)))
    except Rejected:
        await store.revoke(lease)
        raise
    if not result.is_success:
        await store.revoke(lease)
        raise Failure.LEASE_EXISTS.error()
    await caller.mirror.reach(result.revision)
    return pb.LeaseResponse(ID=lease_id, TTL=record.ttl_s)


async def revoke(caller: Caller, request: Message) -> Message:
    await caller.mirror.sync()
    await caller.mirror.store.revoke(caller.store_lease(request.ID))
    await caller.mirror.sync()
    return pb.HeaderResponse()


async def keep_alive(caller: Caller, request: Message) -> Message:
    """Renew a lease. A response without a TTL tells the client that the lease has ended."""
    if caller.find_lease(request.ID) is None:
        await caller.mirror.sync()
    if (record := caller.find_lease(request.ID)) is not None:
        with suppress(LeaseLost):
            await caller.mirror.store.renew(record.lease)
            return pb.LeaseResponse(ID=request.ID, TTL=record.ttl_s)
    return pb.LeaseResponse(ID=request.ID)


async def time_to_live(caller: Caller, request: Message) -> Message:
    """Report a lease's remaining time, or -1 if it has ended, and its keys if asked."""
    await caller.mirror.sync()
    if (record := caller.find_lease(request.ID)) is None:
        return pb.LeaseResponse(ID=request.ID, TTL=-1)
    status = await caller.mirror.store.status()
    # Only the leader knows how long a lease has left.
    if status.node != status.leader:
        raise Failure.NO_LEADER.error()
    left_s = int(max(0, status.lease_left_s.get(record.lease, 0)))
    history, grants = caller.mirror.history, caller.grants
    # Look for the lease's keys only under the prefixes that the caller may use.
    spans = map(Span.of_prefix, grants.read + grants.write if request.keys else ())
    items = (item for span in spans for item in history.read(span, history.revision))
    keys = sorted({item.key for item in items if item.lease == record.id})
    return pb.LeaseResponse(ID=record.id, TTL=left_s, grantedTTL=record.ttl_s, keys=keys)


async def list_all(caller: Caller, _request: Message) -> Message:
    """List the caller's own leases, or all of them if the caller has no user name."""
    await caller.mirror.sync()
    own = [each for each in caller.mirror.leases.values() if caller.user in (None, each.user)]
    return pb.LeasesResponse(leases=[{"ID": each.id} for each in own])
