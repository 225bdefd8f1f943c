"""Parses the URL of an archive. It is cheap to import, for the configuration's checks."""

import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from primacy.errors import Rejected

URL_LENGTH_MAX = 1024
UNCONDITIONAL = "without_conditional_writes"
"""The parameter for a store that cannot create an object only if it does not exist."""
OPTIONS = {
    "s3": ("endpoint", "region", "virtual_hosted_style_request", UNCONDITIONAL),
    "gs": (),
    "az": ("endpoint", "account_name"),
}
"""The query parameters of each scheme. None of them is a secret."""
ALIASES = {"gcs": "gs", "azure": "az"}

_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?(/[\w./~-]*)?", re.ASCII)
"""A host name or an IPv6 address in brackets, with an optional port and path."""


@dataclass(frozen=True, slots=True)
class Location:
    """A directory, or a prefix in a bucket."""

    url: str
    """The URL as given, or a directory's absolute path."""
    scheme: str = "file"
    bucket: str = ""
    prefix: str = ""
    options: dict[str, str] = field(default_factory=dict)


def parse_location(url: str, directory: Path = Path()) -> Location:
    """Parse a path or a URL. A relative path starts at `directory`.

    Errors never repeat the URL, which may contain a secret.
    """
    if not url.strip() or len(url) > URL_LENGTH_MAX or not url.isprintable():
        raise _invalid(f"must have 1 to {URL_LENGTH_MAX} printable characters")
    # Text without "://" is a plain path, unless it begins with a scheme and ":/", as the mistyped
    # URL `s3:/bucket` does. Subtracting `url` keeps a directory that is just called `s3` a path.
    if "://" not in url and url.partition(":/")[0] not in {*OPTIONS, *ALIASES, "file"} - {url}:
        path = str(Path(url).expanduser()) if url.startswith("~/") else url
        return Location(os.path.normpath(directory.absolute() / path))
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise _invalid("is malformed") from error
    scheme = ALIASES.get(parts.scheme, parts.scheme)
    path = unquote(parts.path)
    if not path.isprintable() or parts.fragment:
        raise _invalid("is malformed")
    if scheme == "file" and parts.netloc in ("", "localhost") and path and not parts.query:
        return Location(os.path.normpath(path))
    if scheme not in OPTIONS or not parts.netloc:
        raise _invalid("names neither an absolute path nor a bucket")
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    _check_bucket(url, scheme, parts.netloc, options)
    return Location(url, scheme, parts.netloc, path.strip("/"), options)


def _check_bucket(url: str, scheme: str, bucket: str, options: dict[str, str]) -> None:
    if "@" in url or options.keys() - OPTIONS[scheme]:
        raise Rejected(
            "the archive's URL contains credentials or an unknown parameter (known for"
            f" {scheme}://: {', '.join(OPTIONS[scheme]) or 'none'})",
            hint="Put credentials in the environment or in backup.credentials_file.",
        )
    if options.get(UNCONDITIONAL, "true") != "true":
        raise _invalid(f"can only have {UNCONDITIONAL}=true")
    if "endpoint" in options and not _ENDPOINT.fullmatch(options["endpoint"]):
        raise _invalid("has an endpoint that is not of the form https://HOST:PORT")
    names = [bucket, *(value for key, value in options.items() if key != "endpoint")]
    if not all(re.fullmatch(r"[\w.-]+", each, re.ASCII) for each in names):
        raise _invalid("has an invalid bucket name or parameter; a server goes in ?endpoint=")


def below(url: str, name: str) -> str:
    """The URL of a subdirectory."""
    path, mark, query = url.partition("?") if "://" in url else (url, "", "")
    return f"{path.rstrip('/')}/{name}{mark}{query}"


def beside(url: str, name: str) -> str:
    """The URL with its last directory replaced by `name`, or added if it names only a bucket."""
    path, mark, query = url.partition("?") if "://" in url else (url, "", "")
    parent, slash, _ = path.rstrip("/").rpartition("/")
    return below(url, name) if parent.endswith(":/") else f"{parent}{slash}{name}{mark}{query}"


def _invalid(reason: str) -> Rejected:
    return Rejected(
        f"the archive's URL {reason}",
        hint="Use a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH.",
    )
