"""An archive's objects in S3, Google Cloud Storage or Azure Blob Storage.

The `obstore` library makes the requests, and `storage.py` decides on timeouts and retries. The
library gives the HTTP status and the service's answer only in the text of its errors, so this
module matches that text to classify a failure and to describe it without secrets.

Multipart uploads are used only for log objects above `SINGLE_UPLOAD_BYTES_MAX`.
"""

import html
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import IO, Any

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, GenericError, PermissionDeniedError
from obstore.store import AzureStore, GCSStore, ObjectStore, S3Store

from primacy.backup.directory import PAGE_OBJECTS, Stored
from primacy.backup.location import UNCONDITIONAL, Location
from primacy.backup.parallel import SMALL_REQUESTS, in_order
from primacy.errors import Rejected
from primacy.runtime.environment import without_variables

SINGLE_UPLOAD_BYTES_MAX = 32 << 20
"""Larger objects need a multipart upload, which a crash can leave behind unseen."""

# These classify the name of a setting or an environment variable, in lower case. For example,
# `aws_secret_access_key` has a vendor's prefix and is a credential. The settings for server-side
# encryption look like credentials, but are not.
_VENDOR = re.compile(r"^(aws|azure_storage|azure|google)_")
_CREDENTIAL = re.compile(
    r".*(key|secret|token|service_account|credentials|identity).*|(client|tenant)_id|role_.*"
    r"|skip_signature|use_azure_cli"
)
_ENCRYPTION = re.compile(r"sse_.*|encryption_key")
_ALIASES = {"endpoint_url": "endpoint", "endpoint_url_s3": "endpoint", "base_url": "endpoint"}
# These are searched for in the text of the library's errors.
_URL = re.compile(r"https?://\S+")
_STATUS = re.compile(r"status code: (\d{3})")
_TRANSIENT_CODES = re.compile(r"<Code>(RequestTimeout|OperationAborted|IncompleteBody)</Code>")
_WANTS_CHECKSUM = re.compile(r"status code: 400.*(Content-?MD5|x-amz-checksum)", re.I | re.S)
_CHECKSUM = "checksum_algorithm"
_MESSAGE = re.compile(r'<Message>([^<\n]+)|"(?:message|error_description)": *"([^"\n]+)')
"""The first line of the message in an XML or JSON response. Azure adds the request's id below."""
_SECRET = re.compile(r"(?i:\b(?:credential|signature|sig|token)=)\S+|\bA[KS]IA\w{16}\b")
"""A parameter such as `Signature=...`, or the id of an AWS access key."""
_RETRIES = {"max_retries": 2, "retry_timeout": timedelta(seconds=2)}
"""The library repeats only quick failures, which saves a long listing from starting again."""


class Bucket:
    """A backend of `Storage`. Its calls raise obstore's errors and `FileNotFoundError`."""

    def __init__(self, location: Location, credentials: Mapping[str, str]) -> None:
        """The URL's parameters override the credentials file, which overrides the environment."""
        self._location = location
        given = {key: value for key, value in credentials.items() if not self._is_in_url(key)}
        # `UNCONDITIONAL` is a parameter of primacy's own, which the library would not know.
        self._config = given | {k: v for k, v in location.options.items() if k != UNCONDITIONAL}
        self._has_credentials = any(map(_is_credential, given))
        self._stores: dict[float, ObjectStore] = {}
        self._lock = threading.Lock()

    def is_transient(self, error: Exception) -> bool:
        """Whether a retry may succeed, as after a network error or when the service is busy."""
        text = _without_urls(error)
        if status := _STATUS.search(text):
            # 408 is Request Timeout, 429 Too Many Requests, and 501 Not Implemented.
            is_busy = int(status[1]) in (408, 429) or (int(status[1]) >= 500 and status[1] != "501")
            return is_busy or bool(_TRANSIENT_CODES.search(text))
        is_permanent = re.search("redirect|certificate", text, re.IGNORECASE)
        return isinstance(error, GenericError) and not is_permanent

    def pages(self, prefix: str, after: str, timeout_s: float) -> Iterator[dict[str, Stored]]:
        """Yield, page by page, the objects below `prefix` whose names sort after `after`."""
        store = self.store(timeout_s)
        for page in obstore.list(
            store, prefix or None, offset=after or None, chunk_size=PAGE_OBJECTS
        ):
            yield {each["path"]: _stored(each) for each in page if each["path"] > after}

    def folders(self, prefix: str, timeout_s: float) -> list[str]:
        """Return the names of the folders directly below `prefix`."""
        found = obstore.list_with_delimiter(self.store(timeout_s), prefix)
        return [each.rpartition("/")[2] for each in found["common_prefixes"]]

    def stat(self, name: str, timeout_s: float) -> Stored:
        try:
            return _stored(obstore.head(self.store(timeout_s), name))
        except PermissionDeniedError:
            self.head_of(name, 1, timeout_s)  # Only the refusal of a GET gives its reason.
            raise

    def get(self, name: str, file: IO[bytes], timeout_s: float) -> None:
        for piece in obstore.get(self.store(timeout_s), name).stream(1 << 20):
            file.write(piece)

    def head_of(self, name: str, count: int, timeout_s: float) -> bytes:
        """Return the first `count` bytes of an object."""
        return bytes(obstore.get_range(self.store(timeout_s), name, start=0, length=count))

    def put(self, name: str, file: IO[bytes], timeout_s: float, *, replace: bool) -> None:
        """Upload an object. If S3 demands a checksum, repeat with one, and send one from then on.

        A bucket with Object Lock demands checksums, which some other stores would refuse.
        """
        try:
            self._put(name, file, timeout_s, replace=replace)
        except BaseError as error:
            if self._location.scheme != "s3" or not _WANTS_CHECKSUM.search(str(error)):
                raise
            with self._lock:
                if _CHECKSUM not in map(_setting, self._config):
                    self._config[_CHECKSUM] = "sha256"
                    self._stores.clear()
            self._put(name, file, timeout_s, replace=replace)

    def _put(self, name: str, file: IO[bytes], timeout_s: float, *, replace: bool) -> None:
        is_large = file.seek(0, 2) > SINGLE_UPLOAD_BYTES_MAX
        file.seek(0)
        data = iter(lambda: file.read(1 << 20), b"") if is_large else file.read()
        options: dict[str, Any] = {"use_multipart": is_large, "max_concurrency": 2}
        # Without `replace`, an existing object stays as it is, and that is no error.
        with suppress(*() if replace else (AlreadyExistsError,)):
            mode: Any = None if replace else "create"
            obstore.put(self.store(timeout_s), name, data, mode=mode, **options)

    def delete(self, names: Sequence[str], timeout_s: float) -> None:
        """Delete the objects, in one request if the store allows. A missing one is no error."""

        def delete_one(name: str) -> None:
            with suppress(FileNotFoundError):
                obstore.delete(self.store(timeout_s), name)

        if len(names) > 1:
            # Some stores lack bulk deletion, and some stop at the first object that is gone.
            with suppress(BaseError, FileNotFoundError, NotImplementedError):
                return obstore.delete(self.store(timeout_s), list(names))
        list(in_order(delete_one, names, SMALL_REQUESTS))
        return None

    def store(self, timeout_s: float) -> ObjectStore:
        """Return the library's client for this timeout.

        The library fixes the timeout when it creates a client, so each value has a client of its
        own.
        """
        with self._lock:
            if timeout_s not in self._stores:
                with without_variables(self._is_overridden):
                    self._stores[timeout_s] = self._new_store(timeout_s)
            return self._stores[timeout_s]

    def _is_in_url(self, key: str) -> bool:
        """Whether a parameter of the archive's URL gives this setting."""
        return _setting(key) in self._location.options

    def _is_overridden(self, variable: str) -> bool:
        """Whether to hide an environment variable from the library.

        A key from the file must not be combined with, say, a token from the environment.
        """
        key = variable.lower()
        is_replaced = self._is_in_url(key) or (self._has_credentials and _is_credential(key))
        return is_replaced and bool(_VENDOR.match(key))

    def _new_store(self, timeout_s: float) -> ObjectStore:
        location = self._location
        kind: Any = {"s3": S3Store, "gs": GCSStore, "az": AzureStore}[location.scheme]
        try:
            store: ObjectStore = kind(
                location.bucket,
                prefix=location.prefix or None,
                config=self._config,
                client_options={"allow_http": True, "timeout": timedelta(seconds=timeout_s)},
                retry_config=_RETRIES,
            )
        except (BaseError, ValueError, OSError) as error:
            raise Rejected(
                f"the settings for the archive {location.url} are invalid: {summary(error)}",
                hint="See docs/manual/backups.md.",
            ) from error
        return store


def _setting(key: str) -> str:
    """Reduce a key to its name in a URL, so that `aws_endpoint_url` becomes `endpoint`."""
    name = _VENDOR.sub("", key)
    return _ALIASES.get(name, name)


def _is_credential(key: str) -> bool:
    return bool(_CREDENTIAL.fullmatch(_setting(key))) and not _ENCRYPTION.fullmatch(_setting(key))


def _stored(found: Any) -> Stored:
    return Stored(found["size"], found["last_modified"].timestamp())


def _without_urls(error: BaseException) -> str:
    """The error's text without URLs, whose words could be mistaken for the cause."""
    return _URL.sub("", str(error))


def has_timed_out(error: BaseException) -> bool:
    return "TimedOut" in _without_urls(error)


def has_answered(error: Exception) -> bool:
    """Whether the error has an HTTP status, which shows that the server can be reached."""
    return bool(_STATUS.search(str(error)))


def may_be_unsupported(error: BaseException | None) -> bool:
    """Whether the store's answer is one of those that it could give to an unknown header."""
    status = _STATUS.search(str(error))
    return status is not None and status[1] in ("400", "405", "501")


def is_refusal(error: BaseException | None) -> bool:
    """Whether the store has denied a request, as it does for a locked or archived object."""
    status = _STATUS.search(str(error))
    return status is not None and status[1] in ("403", "409")


def summary(error: BaseException) -> str:
    """Describe an error in one line.

    Only the code and the message of a response are quoted, since the rest can contain signatures
    and key ids.
    """
    code = re.search(r"<Code>(\w+)</Code>", str(error))
    # Take the text before the response's body. Remove a URL's query, the elapsed time and the count
    # of retries from it, and then the library's standard phrases.
    line = re.split(r"[\n<{]", str(error))[0]
    line = re.sub(r"\?\S*| in [\d.]+.?s\b|, after \d+ retries.*?(?= - )", "", line)
    line = re.sub(
        r"Generic \w+ error: |Error performing |Server returned non-2xx status code: ", "", line
    )
    cause = re.search("Connection refused|dns error|UnknownIssuer", _without_urls(error))
    detail = "(timed out)" if has_timed_out(error) else f"({cause[0]})" if cause else ""
    text = f"{line[:300].rstrip()} {code[1] if code else detail}".rstrip(" .:")
    if message := _MESSAGE.search(str(error)):
        quoted = _SECRET.sub("...", html.unescape(message[1] or message[2]))
        text += f' ("{"".join(filter(str.isprintable, quoted))[:300].rstrip(" .")}")'
    return text
