"""The URL of a site and the TLS files that it names, stored encrypted with the cluster secret.

Each node uses a file itself if it can read it, so that renewed certificates take effect, and the
stored copy otherwise.
"""

import os
import re
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlencode

import msgspec

from primacy.errors import Rejected
from primacy.multiprimary.records import CREDENTIALS_PREFIX
from primacy.runtime.files import replace_file
from primacy.security.records import Records

FILE_OPTIONS = ("tls_ca", "tls_cert", "tls_key")
FILE_BYTES_MAX = 64 << 10
URL_CHARS_MAX = 8192

# The groups are those of SCHEME://LOGIN@PLACE?QUERY, where the login and the query are optional.
_URL = re.compile(r"([a-z+]+://)(?:([^/?#]*)@)?([^?#@]+)(?:\?(.*))?")


class Credentials(msgspec.Struct, frozen=True):
    address: str
    """The URL without its login and options."""
    login: str
    options: dict[str, str]
    files: dict[str, bytes]

    def url(self, **overrides: str) -> str:
        base = self.address.replace("://", f"://{self.login}@", 1) if self.login else self.address
        return f"{base}?{urlencode(self.options | overrides, safe='/')}".removesuffix("?")


def credentials_of(url: str, password: str = "") -> Credentials:
    """Parse a URL and read its files. `password` is used if the URL has a user without one."""
    found = _URL.fullmatch(url.strip()) if len(url) <= URL_CHARS_MAX else None
    if found is None:
        raise Rejected("the site's URL is invalid", hint="Write SCHEME://USER@HOST:PORT/DATABASE.")
    scheme, login, place, query = found.groups("")
    if password and login and ":" not in login:
        login += f":{quote(password, safe='')}"
    options = dict(parse_qsl(query, keep_blank_values=True))
    files = {}
    for key in options.keys() & FILE_OPTIONS:
        path = Path(options[key]).expanduser().absolute()
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            hint = f"Name a PEM file of up to {FILE_BYTES_MAX >> 10} KiB."
            raise Rejected(f"{key} = {path} is missing or too large", hint=hint)
        options[key], files[key] = str(path), path.read_bytes()
    return Credentials(scheme + place, login, options, files)


async def stored_url(records: Records, site: str, scratch: Path) -> str:
    """The URL of a site, or "" if none is stored. Missing files are written to `scratch`."""
    stored, _ = await records.get(CREDENTIALS_PREFIX + site, Credentials)
    if stored is None:
        return ""
    copies = {}
    for key, content in stored.files.items():
        if not os.access(stored.options[key], os.R_OK):
            replace_file(copy := scratch / f"{site}.{key}", [content])
            copies[key] = str(copy)
    return stored.url(**copies)
