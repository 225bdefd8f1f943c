"""Finds the shard of each row of COPY from the text of its key.

The shard depends on the value that the column will store, which can differ from its text. There are
three ways to find it, from the fastest to the slowest:

1. Plain integers are placed in bulk, from their digits.
2. Other keys are decoded one by one.
3. A key that the client cannot interpret is cast by a server. If that fails, the list is halved
   until the error can name the line.

A key's *position* is its place in the order of the table's *keyspace*, whose ranges each belong to
one shard. `layout` has the options of COPY.
"""

import re
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import repeat

from primacy.driver.exceptions import DataError, IntegrityError
from primacy.sharding.bulk.records import decode_field
from primacy.sharding.bulk.syntax import Format
from primacy.sharding.map.keys import InvalidKey, encode_digits
from primacy.sharding.map.model import Column, ShardMap, Table
from primacy.sharding.query.context import Run
from primacy.sharding.query.refusal import refused

RELATIVE_TIME = re.compile(rb"(?i)\b(?:now|today|tomorrow|yesterday)\b")
"""The input of a date or time that two shards may read differently."""
_ZERO = ord("0")


class KeyRouter:
    """Finds the shards for the keys of one COPY. `column` is the table's shard key."""

    def __init__(self, shard_map: ShardMap, table: Table, column: Column, layout: Format) -> None:
        if {table.key, "*"} & set(layout.force_null):
            raise refused("FORCE_NULL cannot apply to the shard key", "Leave that column out.")
        self._table = table
        self._column = column
        self._layout = layout
        self._keyspace = shard_map.keyspaces[table.keyspace]
        self._kind = table.key_type.kind if table.key_type else ""
        # A column with a negative scale, such as numeric(5, -2), rounds even integers.
        is_rounded = table.key_type is not None and (table.key_type.scale or 0) < 0
        # With a NULL marker or a quote that is a digit, digits may not mean a number.
        has_special_digits = layout.null.isdigit() or layout.quote.isdigit()
        self._has_plain_integers = self._kind == "number" and not (is_rounded or has_special_digits)
        # FORCE_NOT_NULL makes the NULL marker an ordinary value.
        self._may_be_null = not {table.key, "*"} & set(layout.force_not_null)

    def owners(self, keys: Sequence[bytes]) -> dict[bytes, str]:
        """Map each key, as it is written, to its shard, or to "" if it needs `owners_by_cast`."""
        shard_of = dict.fromkeys(keys, "")
        if self._has_plain_integers:
            # `encode_digits` takes up to 19 digits, without a leading zero.
            numbers = [k for k in shard_of if k.isdigit() and k[0] != _ZERO and len(k) < 20]
            positions = self._table.positions(encode_digits(numbers))
            # `bisect_right` returns a range's index plus one, so the first item is never used.
            shards = ["", *(each.shard for each in self._keyspace.ranges)]
            range_numbers = map(bisect_right, repeat(self._keyspace.starts), positions)
            shard_of.update(zip(numbers, map(shards.__getitem__, range_numbers), strict=True))
            if len(numbers) == len(shard_of):
                return shard_of
        for key in [key for key, shard in shard_of.items() if not shard]:
            try:
                shard_of[key] = self._keyspace.owner(self._table.position(self._value(key)))
            except InvalidKey, DataError, IntegrityError:
                continue
        return shard_of

    def _text(self, key: bytes) -> str:
        text = decode_field(self._layout, key, may_be_null=self._may_be_null)
        if text is None:
            raise IntegrityError(
                f"{self._table.name}.{self._table.key}: NULL cannot be used as a shard key",
                hint="Every row needs a key.",
            )
        try:
            return text.decode()
        except UnicodeDecodeError:
            raise DataError("a shard key is not valid UTF-8", hint="Convert the input.") from None

    def _value(self, key: bytes) -> object:
        text = self._text(key)
        is_hex = self._kind == "bytes" and re.fullmatch(r"\\x(?:[0-9a-fA-F]{2})*", text)
        return bytes.fromhex(text[2:]) if is_hex else text

    def owners_by_cast(
        self, run: Run, keys: list[bytes], line_of: Callable[[bytes], int]
    ) -> dict[bytes, str]:
        """Let a server read the keys, so that it rounds or refuses them as the column would.

        `line_of` gives the line of the input that has a key, for the error.
        """
        try:
            with run.shards.atomic():
                return self._cast(run, keys)
        except (DataError, IntegrityError) as error:
            if len(keys) == 1:
                place = f"line {line_of(keys[0])}, column {self._column.name}"
                error.add_note(f"COPY {self._table.name}, {place}")
                error.args = (f"{error.what}, in {place}. {error.hint}",)
                raise
        half = len(keys) // 2
        first_half = self.owners_by_cast(run, keys[:half], line_of)
        return first_half | self.owners_by_cast(run, keys[half:], line_of)

    def _cast(self, run: Run, keys: list[bytes]) -> dict[bytes, str]:
        """Convert the keys to the column's type in one query, and return the shard of each."""
        if any(map(RELATIVE_TIME.search, keys)) and self._kind in ("date", "time", "instant"):
            raise refused("a shard key cannot be a relative time in COPY", "Write out the time.")
        value = f"CAST(k AS {self._column.type})"
        if self._kind != "bytes":
            value = f"to_json({value}) #>> '{{}}'"  # Independent of DateStyle.
        texts = run.bind([self._text(each) for each in keys])
        source = f"unnest({texts}::text[]) WITH ORDINALITY u (k, n)"
        rows = run.on_coordinator(f"SELECT {value} FROM {source} ORDER BY n").rows
        try:
            owners = [self._keyspace.owner(self._table.position(each)) for (each,) in rows]
        except InvalidKey as error:
            what = f"{self._table.name}.{self._table.key}: {error.what}"
            raise DataError(what, hint=error.hint) from None
        return dict(zip(keys, owners, strict=True))
