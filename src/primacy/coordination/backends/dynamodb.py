"""DynamoDB locks in the table format of the AWS lock client.

That client replaces and deletes lock items, so the token is counted in a separate item, which is
written in the same transaction as the lock.

The locking algorithm is in `heartbeat.py`. This module supplies its reads and conditional writes.
"""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

from botocore import exceptions
from botocore.config import Config
from botocore.session import Session

from primacy.clock import Clock
from primacy.coordination.backends.heartbeat import HeartbeatLocks, Record
from primacy.coordination.lock_backend import Busy, Holder, LockBackend, by_name
from primacy.coordination.url import StoreUrl
from primacy.errors import OutcomeUnknown, Rejected
from primacy.net.threads import in_new_thread

REPLY_S = 5.0
COUNTER_PREFIX = "primacy:token:"
_CONFLICTS = ("ConditionalCheckFailed", "TransactionCanceled", "TransactionConflict")
_THROTTLED = (
    "ProvisionedThroughputExceeded",
    "Throttling",
    "RequestLimitExceeded",
    "LimitExceeded",
    "TransactionInProgress",
)
_UNREACHABLE = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.CredentialRetrievalError,
)
_HINT = "Check the region, the credentials, and that the table has the string partition key `key`."


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    with closing(await in_new_thread(_client, url)) as client:
        yield _Locks(url, client, clock)


def _client(url: StoreUrl) -> Any:
    try:
        return Session().create_client(
            "dynamodb",
            region_name=url.options.get("region"),
            endpoint_url=url.options.get("endpoint"),
            verify=url.options.get("tls_ca"),
            aws_access_key_id=url.user or None,
            aws_secret_access_key=url.secret("password") or None,
            config=Config(
                connect_timeout=REPLY_S, read_timeout=REPLY_S, retries={"total_max_attempts": 1}
            ),
        )
    except (exceptions.BotoCoreError, ValueError) as error:
        raise Rejected(f"cannot use {url}: {error}", hint=_HINT) from error


def _code_of(error: Any) -> str:
    """Return the code of an error. For a cancelled transaction, that is the code of its cause."""
    # DynamoDB gives the code "None" to the parts of the transaction that did not fail.
    causes = [each.get("Code", "None") for each in error.response.get("CancellationReasons", ())]
    causes = [each for each in causes if each != "None"]
    conflicts = [each for each in causes if each.startswith(_CONFLICTS)]
    return str([*conflicts, *causes, error.response["Error"].get("Code", "")][0])


def _plain(item: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Remove the type around each attribute, so that `{"S": "x"}` becomes "x"."""
    return {name: next(iter(value.values())) for name, value in item.items()}


class _Locks(HeartbeatLocks):
    def __init__(self, url: StoreUrl, client: Any, clock: Clock) -> None:
        super().__init__(clock)
        self._url = url
        self._client = client
        self._table = url.hosts[0].host

    async def _call(self, method: str, **arguments: object) -> Any:
        """Return the reply, or None if a condition failed."""
        try:
            return await in_new_thread(getattr(self._client, method), **arguments)
        except exceptions.ClientError as error:
            code = _code_of(error)
            if code.startswith(_CONFLICTS):
                return None
            if code.startswith(_THROTTLED):
                raise Busy(f"{self._url} is throttling requests: {code}", hint="Retry.") from error
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            kind = OutcomeUnknown if status >= 500 else Rejected
            raise kind(f"{self._url} refused the request: {error}", hint=_HINT) from error
        except _UNREACHABLE as error:
            raise OutcomeUnknown(f"{self._url} is unavailable: {error}", hint="Retry.") from error
        except exceptions.BotoCoreError as error:
            raise Rejected(f"cannot use {self._url}: {error}", hint=_HINT) from error

    async def _get(self, key: str) -> dict[str, Any]:
        reply = await self._call(
            "get_item", TableName=self._table, Key={"key": {"S": key}}, ConsistentRead=True
        )
        return _plain(reply.get("Item", {}))

    def _put(
        self, key: str, item: dict[str, str], guard: str, expected: str | None
    ) -> dict[str, object]:
        """Describe a put that requires `guard` to be as expected, or the item to be missing."""
        fields = {name: {"S": value} for name, value in (item | {"key": key}).items()}
        put: dict[str, object] = {"TableName": self._table, "Item": fields}
        if expected is None:
            return put | {
                "ConditionExpression": "attribute_not_exists(#key)",
                "ExpressionAttributeNames": {"#key": "key"},
            }
        return put | {
            "ConditionExpression": f"{guard} = :expected",
            "ExpressionAttributeValues": {":expected": {"S": expected}},
        }

    async def read(self, name: str) -> Record:
        item = await self._get(self._url.prefix + name)
        if not item:
            return Record()
        if not item.keys() >= {"ownerName", "leaseDuration", "recordVersionNumber"}:
            raise Rejected(f"the item {name!r} is not a lock", hint="Choose another name.")
        return Record(
            owner="" if "isReleased" in item else item["ownerName"],
            ttl_s=int(item["leaseDuration"]) / 1000,
            token=int(item.get("fence", 0)),
            version=item["recordVersionNumber"],
        )

    async def next_token(self, name: str, _record: Record, /) -> int:
        return int((await self._get(COUNTER_PREFIX + self._url.prefix + name)).get("fence", 0)) + 1

    async def write(self, name: str, old: Record, new: Record) -> bool:
        """Write the lock's item if it is still at the version of `old`, and return whether it was.

        A new holder also raises the counter, in the same transaction. An empty owner means a
        release.
        """
        key = self._url.prefix + name
        item = {
            "ownerName": new.owner or old.owner,
            "leaseDuration": str(int(new.ttl_s * 1000)),
            "recordVersionNumber": str(uuid.uuid4()),
            "fence": str(new.token),
        }
        released = item | {"isReleased": "1"}
        lock = self._put(key, item if new.owner else released, "recordVersionNumber", old.version)
        if new.version is not None:  # A renewal or a release, which keeps the token.
            return await self._call("put_item", **lock) is not None
        # The counter has the form of a released lock, so that the AWS client can scan the table.
        previous = str(new.token - 1) if new.token > 1 else None
        puts = [
            {"Put": lock},
            {"Put": self._put(COUNTER_PREFIX + key, released, "fence", previous)},
        ]
        return await self._call("transact_write_items", TransactItems=puts) is not None

    async def holders(self) -> list[Holder]:
        holders = []
        prefix = self._url.prefix
        start: dict[str, object] = {}
        while True:
            page = await self._call(
                "scan",
                TableName=self._table,
                ConsistentRead=True,
                FilterExpression="attribute_exists(ownerName) AND attribute_not_exists(isReleased)",
                **start,
            )
            for item in map(_plain, page["Items"]):
                if item["key"].startswith(prefix):
                    record = Record(item["ownerName"], token=int(item.get("fence", 0)))
                    holders.append(record.holder(item["key"].removeprefix(prefix)))
            if "LastEvaluatedKey" not in page:
                return by_name(holders)
            start = {"ExclusiveStartKey": page["LastEvaluatedKey"]}
