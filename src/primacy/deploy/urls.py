"""Rewrites a URL with several addresses into the form that frameworks can parse too."""

import re

from primacy.driver.target import DEFAULT_PORT, SCHEME

_URL = re.compile(r"(\w+)://([^/?]*@)?([^/?]*)([^?]*)\??(.*)")
"""The groups are the scheme, the login with its `@`, the addresses, the path and the query."""


def portable_url(url: str) -> str:
    """Return an equivalent of a `primacy://` or `postgresql://` URL whose addresses have ports.

    SQLAlchemy, dj-database-url and django-environ allow only one port before the path, so the
    addresses move into options. A URL with one address is returned as it is. For example:

        postgresql://a:1,b:2/db  becomes  postgresql:///db?host=a,b&port=1,2
        primacy://a:1,b:2/db     becomes  primacy://a:1/db?hosts=b:2

    If all of primacy's addresses have the default port, the ports are simply left out.
    """
    parts = _URL.fullmatch(url)
    assert parts is not None
    scheme, login, address_list, path, query = parts.groups("")
    addresses = address_list.split(",")
    if len(addresses) == 1:
        return url
    hosts, _, ports = zip(*(each.rpartition(":") for each in addresses), strict=True)
    if scheme != SCHEME:
        bare_hosts = (each.strip("[]") for each in hosts)
        authority, address_options = "", f"host={','.join(bare_hosts)}&port={','.join(ports)}"
    elif set(ports) == {str(DEFAULT_PORT)} and "[" not in address_list:
        authority, address_options = ",".join(hosts), ""
    else:
        authority, address_options = addresses[0], f"hosts={','.join(addresses[1:])}"
    options = "&".join(filter(None, (address_options, query)))
    return f"{scheme}://{login}{authority}{path}{'?' if options else ''}{options}"
