"""`primacy kv`: read, write and watch keys in the store.

Keys under `cluster/` are managed by the agents and are read-only here.
"""

import base64
import sys
from typing import Annotated

import typer

from primacy.cli.format import Json, complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.cli.store_option import OpeningStore, StoreOption, chosen_store
from primacy.coordination.api import (
    Delete,
    Done,
    KeyValue,
    Put,
    RangeResult,
    Txn,
    TxnResult,
)
from primacy.coordination.pagination import read_all
from primacy.errors import Rejected
from primacy.model import Revision
from primacy.replication.records import PREFIX

app = typer.Typer(help="Read and write the store's keys.", no_args_is_help=True)

KeyArgument = Annotated[str, typer.Argument(help="The key.")]


@app.command()
def get(
    *,
    key: KeyArgument,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print a key's value. Exits with 1 if the key does not exist."""
    result = run_to_end(_range(chosen_store(store, config), key, is_prefix=False))
    if not result.items:
        if as_json:
            echo_json(None)
        complain(f"there is no key {key}")
        raise typer.Exit(1)
    item = result.items[0]
    if as_json:
        echo_json(shown(item))
    else:
        text = item.value.decode(errors="backslashreplace")
        echo(printable(text, keep="\n\t") if sys.stdout.isatty() else text)


@app.command(name="list")
def list_(
    *,
    prefix: Annotated[str, typer.Argument(help="Key prefix. Omit it to list all keys.")] = "",
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print the keys below a prefix, in order."""
    result = run_to_end(_range(chosen_store(store, config), prefix, is_prefix=True))
    if as_json:
        echo_json({"revision": result.revision, "items": [shown(each) for each in result.items]})
        return
    for item in result.items:
        echo(printable(item.key))


@app.command()
def put(
    *,
    key: KeyArgument,
    value: Annotated[str, typer.Argument(help="The value, as text.")],
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Set a key."""
    _check_writable(key)
    result = run_to_end(
        _txn(
            chosen_store(store, config),
            Txn(then=(Put(key, value.encode(errors="surrogateescape")),)),
        )
    )
    if as_json:
        echo_json({"revision": result.revision})
    else:
        echo(f"revision {result.revision}")


@app.command()
def delete(
    *,
    key: KeyArgument,
    is_prefix: Annotated[
        bool, typer.Option("--prefix", help="Remove every key that begins with KEY.")
    ] = False,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Remove a key. A missing key is not an error."""
    covers_cluster = is_prefix and PREFIX.startswith(key)
    _check_writable(PREFIX if covers_cluster else key)
    result = run_to_end(_txn(chosen_store(store, config), Txn(then=(Delete(key, is_prefix),))))
    count = sum(each.count for each in result.results if isinstance(each, Done))
    if as_json:
        echo_json({"revision": result.revision, "count": count})
    elif is_prefix:
        echo(f"keys removed: {count}")
    else:
        echo("removed" if count else "there was no such key")


@app.command()
def watch(
    *,
    prefix: Annotated[str, typer.Argument(help="Key prefix to watch.")],
    from_revision: Annotated[int, typer.Option(help="Revision to start from; 0 means now.")] = 0,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print each change as it happens, until Ctrl-C."""
    run_to_end(
        _watch(chosen_store(store, config), prefix, Revision(from_revision), is_json=as_json)
    )


def shown(item: KeyValue) -> dict[str, Json]:
    """A key as JSON. A value that is not UTF-8 also has its exact bytes in `value_base64`."""
    text = item.value.decode(errors="backslashreplace")
    is_text = text.encode() == item.value
    return {
        "key": item.key,
        "value": text,
        **({} if is_text else {"value_base64": base64.b64encode(item.value).decode()}),
        "create": item.create,
        "mod": item.mod,
        "version": item.version,
        "lease": item.lease,
    }


async def _watch(opening: OpeningStore, prefix: str, start: Revision, *, is_json: bool) -> None:
    async with opening as store:
        if start == 0:
            current = await store.range(prefix, is_prefix=True)
            start = Revision(current.revision + 1)
        async with store.watch(prefix, is_prefix=True, from_revision=start) as batches:
            async for batch in batches:
                for change in batch.changes:
                    after = None if change.after is None else shown(change.after)
                    if is_json:
                        echo_json(
                            {"revision": batch.revision, "key": change.key, "after": after},
                            is_compact=True,
                        )
                    elif after is None:
                        echo(f"{batch.revision} {printable(change.key)} removed")
                    else:
                        echo(printable(f"{batch.revision} {change.key} = {after['value']}"))


async def _range(opening: OpeningStore, key: str, *, is_prefix: bool) -> RangeResult:
    async with opening as store:
        return await (read_all(store, key) if is_prefix else store.range(key))


async def _txn(opening: OpeningStore, txn: Txn) -> TxnResult:
    async with opening as store:
        return await store.txn(txn)


def _check_writable(key: str) -> None:
    if key.startswith(PREFIX):
        raise Rejected(
            f"{key} is managed by the agents and cannot be changed directly",
            hint="Use `switchover`, `failover`, `pause` or `resume`.",
        )
