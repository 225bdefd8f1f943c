"""etcd's KV service.

Requests are evaluated on the *mirror*, this process's copy of the store (`mirror.py`). Its `sync`
waits until it is current, and its `reach` until it has a given revision.

A write is committed on the condition that the keys it compared have not changed. The response comes
from evaluating it again at the revision just before the commit, so what a transaction reads is
exact even when other keys were written in between.

`caller.user` is None for a client with all rights. The grants of other clients are in the mirror
too.
"""

from collections.abc import Callable

from grpclib import GRPCError

from primacy.coordination.api import Done, Put, Txn, TxnResult, unchanged
from primacy.gateway.etcd.evaluation import Evaluation
from primacy.gateway.etcd.failures import Failure
from primacy.gateway.etcd.keys import COMPACTED_KEY
from primacy.gateway.etcd.messages import Message, pb
from primacy.gateway.etcd.mirror import Caller
from primacy.model import Revision


async def read(caller: Caller, request: Message) -> Message:
    if not request.serializable:
        await caller.mirror.sync()
    if 0 < request.revision < caller.mirror.history.trimmed:
        await caller.mirror.restored.wait()
    return Evaluation(caller, caller.mirror.history.revision).range(request)


async def put(caller: Caller, request: Message) -> Message:
    """Write a key. The mirror has to be current only if a lease, an old value or a grant counts."""
    if request.lease or request.ignore_value or request.ignore_lease or caller.user is not None:
        await caller.mirror.sync()
    return await _commit(caller, lambda evaluation: evaluation.put(request))


async def delete(caller: Caller, request: Message) -> Message:
    await caller.mirror.sync()
    return await _commit(caller, lambda evaluation: evaluation.delete(request))


async def txn(caller: Caller, request: Message) -> Message:
    await caller.mirror.sync()
    return await _commit(caller, lambda evaluation: evaluation.txn(request))


async def compact(caller: Caller, request: Message) -> Message:
    """Record that clients have given up the revisions below the requested one."""
    if caller.user is not None:
        raise Failure.DENIED.error()
    mirror = caller.mirror
    while True:
        stored = await mirror.store.range(COMPACTED_KEY)
        await mirror.reach(stored.revision)
        if request.revision > mirror.history.revision:
            raise Failure.FUTURE.error()
        if request.revision <= mirror.history.compacted:
            raise Failure.COMPACTED.error()
        guard = unchanged(COMPACTED_KEY, stored.items[0].mod if stored.items else Revision(0))
        record = Put(COMPACTED_KEY, b"%d" % request.revision)
        result = await mirror.store.txn(Txn((guard,), (record,)))
        await mirror.reach(result.revision)
        if result.is_success:
            return pb.HeaderResponse()


async def _commit(caller: Caller, evaluate: Callable[[Evaluation], Message]) -> Message:
    """Evaluate a request and commit its writes, again whenever a compared key has changed."""
    mirror = caller.mirror
    while True:
        evaluation = Evaluation(caller, mirror.history.revision)
        response = evaluate(evaluation)
        if (planned := evaluation.store_txn()) is None:
            response.header.revision = evaluation.revision
            return response
        result = await mirror.store.txn(planned)
        await mirror.reach(result.revision)
        if result.is_success:
            return _replay(caller, evaluate, result)


def _replay(
    caller: Caller, evaluate: Callable[[Evaluation], Message], result: TxnResult
) -> Message:
    """Build the response of a committed write.

    It has taken effect, so a failure here is reported as a timeout and never as a refusal.
    """
    # `Done(0)` is a deletion that found no key. Without a change, the revision does not rise.
    has_changed_keys = any(each != Done(0) for each in result.results)
    revision_before = result.revision - 1 if has_changed_keys else result.revision
    # The mirror has already dropped the changes that it would need to go back that far.
    if revision_before < caller.mirror.history.trimmed:
        raise Failure.TIMED_OUT.error()
    try:
        response = evaluate(Evaluation(caller, revision_before))
    except GRPCError as error:
        raise Failure.TIMED_OUT.error() from error
    response.header.revision = result.revision
    return response
