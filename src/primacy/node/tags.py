"""Finds replicas by tag. A replica's tag is its configured `purpose`, such as `analytics`.

Clients connect to these servers directly: they are never primary, so no router has to fence them.
"""

from urllib.parse import parse_qsl, quote, urlencode, urlsplit

from primacy.config import Config
from primacy.errors import NotFound
from primacy.model import NodeId


def tags(config: Config) -> list[str]:
    return sorted({node.purpose for node in config.nodes.values() if node.purpose})


def tagged(config: Config, tag: str) -> list[NodeId]:
    """Return the replicas with this tag, or raise `NotFound`."""
    if tag not in tags(config):
        raise NotFound(
            f"no replica has the tag {tag!r}; tags in use: {', '.join(tags(config)) or 'none'}",
            hint="A replica's tag is its `purpose` in the configuration.",
        )
    return [name for name in config.data_nodes if config.nodes[name].purpose == tag]


def tag_url(config: Config, tag: str, read_url: str) -> str:
    """Point `read_url` at the replicas with this tag. A MySQL URL can name only the first."""
    first, *others = (str(config.nodes[name].database_address) for name in tagged(config, tag))
    parts = urlsplit(read_url)
    options = {key: value for key, value in parse_qsl(parts.query) if key != "hosts"}
    # libpq takes all addresses before the path. primacy's driver takes the others in `hosts`.
    if parts.scheme == "postgresql":
        first = ",".join([first, *others])
    elif others and parts.scheme != "mysql":
        options["hosts"] = ",".join(others)
    login, at, _ = parts.netloc.rpartition("@")
    query = urlencode(options, safe="/:,", quote_via=quote)
    return parts._replace(netloc=login + at + first, query=query).geturl()
