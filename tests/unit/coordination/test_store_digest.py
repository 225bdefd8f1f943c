"""Members hash their state as it was at one revision, whenever they get round to it."""

from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.embedded.commands import Grant
from primacy.coordination.embedded.kv import DIGEST_KEY, Kv
from primacy.operations.verify.store_digests import digest_of


async def digest_after(log, *, value=b"1", ttl_s=10.0, later=(), is_restarted=False):
    log = type(log)()
    log.txn(Txn(then=(Put("a", value),)))
    log.write(Grant(ttl_s))
    if is_restarted:
        log.kv = Kv.from_pieces(log.kv.freeze())
    assert log.kv.take_frozen() is None
    log.txn(Txn(then=(Put(DIGEST_KEY, b""),)))
    for key in later:
        log.txn(Txn(then=(Put(key, b"later"),)))
    return await digest_of(*log.kv.take_frozen(), SystemClock())


async def test_digest_depends_on_the_keys_and_leases_at_its_revision_only(log):
    digest = await digest_after(log)
    assert (digest.revision, digest.items) == (2, 3)
    assert await digest_after(log, later="ab") == digest
    assert await digest_after(log, is_restarted=True) == digest
    assert await digest_after(log, value=b"9") != digest
    assert await digest_after(log, ttl_s=11.0) != digest
