"""The copies at a destination: their records, their names and their expiry. All calls block.

`primacy backup copy` keeps independent copies of an archive at a *destination*, each in a folder of
its own (`copying.py` fills them). A *dated* copy has a name such as `20260301T120000Z` and expires.
A *named* copy has a name that the user chose, and does not.

Dated copies are named by the copying machine's clock, so nothing in the source decides what
expires. A copy is complete once it has a record. See docs/contributors/formats/archive.md.
"""

import io
import re
import shutil
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from primacy.backup.archive import LABEL
from primacy.backup.bucket import is_refusal
from primacy.backup.catalog import SPARE
from primacy.backup.envelope import damaged
from primacy.backup.location import below, parse_location
from primacy.backup.parallel import SMALL_REQUESTS, in_order
from primacy.backup.storage import Storage
from primacy.backup.targets import format_time
from primacy.errors import NotFound, Rejected, Unavailable
from primacy.runtime.decoding import from_json
from primacy.runtime.features import check_version

FORMAT = 1
RECORD = "copy.json"
RECORD_BYTES_MAX = 1 << 16
COPIES_MAX = 10_000
DATED = re.compile(r"\d{8}T\d{6}Z")
NAMED = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,63}")
_DAY, _MONTH = 8, 6
"""How many leading characters of a dated name give its day (`20260301`) and its month."""


class Copy(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a copy. It is not encrypted, so copies can be listed without their keys."""

    format: int = FORMAT
    cluster: str
    engine: str
    # The random id of the cluster that owns the source archive.
    owner: str
    backups: dict[str, str]
    """The id of the base backup, by the folder of each shard, or under an empty name."""
    made_s: float
    """When the copy was begun, by the copying machine's clock."""
    from_s: float
    to_s: float
    """The copy can restore any time from `from_s` to `to_s`."""
    is_kept: bool = False
    """Set once the source no longer continues the copy's history. Such a copy never expires."""

    @property
    def span(self) -> str:
        return f"from {format_time(self.from_s)} to {format_time(self.to_s)}"


def dated_name(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y%m%dT%H%M%SZ}"


def is_same_day(one: str, other: str) -> bool:
    return one[:_DAY] == other[:_DAY]


def expired(names: Collection[str], days: int, months: int) -> list[str]:
    """Return the dated copies to delete.

    All copies of the last `days` days are kept, and the first of each of the last `months` months.
    Only days and months that have a copy count, so that a clock's jump uses up only one.
    """
    dated = sorted(filter(DATED.fullmatch, names))
    kept_days = sorted({each[:_DAY] for each in dated})[-max(days, 1) :]
    first_of_each_month = sorted({each[:_MONTH]: each for each in reversed(dated)}.values())
    kept_monthly = first_of_each_month[-months:] if months else []
    return [each for each in dated if each[:_DAY] not in kept_days and each not in kept_monthly]


def copy_for(copies: Mapping[str, Copy], time_s: float | None) -> str:
    """Name the newest copy that can restore `time_s`, if given. Dated copies are preferred."""
    names = sorted(copies, key=lambda it: (bool(DATED.fullmatch(it)), copies[it].made_s, it))
    fit = [it for it in names if time_s is None or copies[it].from_s <= time_s <= copies[it].to_s]
    if not fit:
        raise NotFound("no copy can restore that time", hint="See `primacy backup list`.")
    return fit[-1]


class Destination:
    """The directory or bucket prefix that holds the copies."""

    def __init__(
        self, url: str, credentials: Mapping[str, str], on_retry: Callable[[str], None]
    ) -> None:
        self.url = parse_location(url).url
        self._credentials = credentials
        self._on_retry = on_retry
        self.root = self.storage()

    def url_of(self, *folders: str) -> str:
        path = "/".join(filter(None, folders))
        return below(self.url, path) if path else self.url

    def storage(self, *folders: str) -> Storage:
        storage = Storage(parse_location(self.url_of(*folders)), self._credentials)
        storage.on_retry = self._on_retry
        return storage

    def is_archive(self) -> bool:
        """Whether the URL is that of an archive itself, and not of a folder of copies."""
        return self.root.exists(LABEL)

    def read(self, warn: Callable[[str], None] = lambda _: None) -> dict[str, Copy | None]:
        """Return each folder that can be a copy, in order, with its record if it has one.

        An old or named copy is skipped if the store refuses to read it, as in an archive tier.
        """
        try:
            folders = self.root.folders("")
        except NotFound:
            return {}
        names = sorted(it for it in folders if DATED.fullmatch(it) or NAMED.fullmatch(it))
        if len(names) > COPIES_MAX:
            raise Rejected(
                f"{self.url} has more than {COPIES_MAX} folders", hint="Use an empty one."
            )
        records = dict(zip(names, in_order(self._record, names, SMALL_REQUESTS), strict=True))
        dated = (it for it in names if DATED.fullmatch(it) and isinstance(records[it], Copy))
        newest = max(dated, default="")
        readable: dict[str, Copy | None] = {}
        for name, record in records.items():
            if not isinstance(record, Unavailable):
                readable[name] = record
            # Skip it only if a newer dated copy can be read, or it is named and any dated one can.
            elif newest and (name < newest or NAMED.fullmatch(name)):
                warn(f"the copy {name} is skipped: {record.what}")
            else:
                raise record
        return readable

    def _record(self, name: str) -> Copy | Unavailable | None:
        """Return a copy's record, None if it has none, or the error if the store refuses it."""
        try:
            with self.root.get(f"{name}/{RECORD}") as file:
                record = from_json(file.read(RECORD_BYTES_MAX), Copy)
        except NotFound:
            return None
        except Unavailable as error:
            if not is_refusal(error.__cause__):
                raise
            return error
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise damaged(f"{name}/{RECORD}", str(error)) from error
        check_version(f"the copy {name}", record.format, FORMAT)
        return record

    def is_locked(self, name: str, folder: str) -> bool:
        """Whether the store refuses to replace a copy's objects, as it does under Object Lock.

        The test rewrites the spare label of the archive in `folder`, with the same contents.
        """
        storage = self.storage(name, folder)
        try:
            with suppress(NotFound), storage.get(LABEL + SPARE) as label:
                storage.put(LABEL + SPARE, label)
        except Unavailable as error:
            if not is_refusal(error.__cause__):
                raise
            return True
        return False

    def save(self, name: str, record: Copy) -> None:
        self.storage(name).put(RECORD, io.BytesIO(msgspec.json.encode(record)))

    def remove(self, name: str) -> None:
        """Delete a copy. The record goes first, so that a half-deleted copy does not count."""
        storage = self.storage(name)
        with suppress(NotFound):  # Another run has removed it.
            storage.delete(RECORD)
            storage.delete_all(storage.list())
        if storage.is_directory:
            shutil.rmtree(storage.url, ignore_errors=True)
