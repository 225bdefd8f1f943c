"""Normalize and validate the host names in a configuration file."""

import ipaddress
from collections.abc import Iterator

from primacy.config.problems import Problem

HOST_KEYS = ("host", "listen")


def normalize_hosts(tree: dict[str, object]) -> dict[str, object]:
    """Return a copy in which `[::1]` is `::1` and `LOCALHOST` is `localhost`."""
    result = dict(tree)
    for key, value in tree.items():
        if isinstance(value, dict):
            result[key] = normalize_hosts(value)
        elif key in HOST_KEYS and isinstance(value, str):
            if value.lower() == "localhost":
                result[key] = "localhost"
            elif value.startswith("[") and value.endswith("]") and _is_ip(value[1:-1]):
                result[key] = value[1:-1]
    return result


def host_problems(tree: dict[str, object]) -> Iterator[Problem]:
    """Report the node and API hosts that are not a plain name or address."""
    tables = {"api": tree.get("api")}
    if isinstance(nodes := tree.get("nodes"), dict):
        tables |= {f"nodes.{name}": node for name, node in nodes.items()}
    for name, table in tables.items():
        for key in HOST_KEYS:
            host = table.get(key) if isinstance(table, dict) else None
            if isinstance(host, str) and (rule := _broken_rule(host)):
                yield Problem(f"{name}.{key}", repr(host[:60]), rule)


def _broken_rule(host: str) -> str:
    if any(letter.isspace() for letter in host):
        return "has a space: remove it"
    if "/" in host:
        return "must be a host name or an IP address, not a URL or a network"
    if not host or _is_ip(host):
        return ""
    if ":" in host:
        return "must be a host name or an IP address without a port; ports have their own keys"
    labels = host.removesuffix(".").split(".")
    # DNS allows at most 63 characters between two dots.
    is_name = all(0 < len(label) < 64 for label in labels) and all(
        letter.isalnum() or letter in "-_." for letter in host
    )
    return "" if is_name else "is not a valid host name or IP address"


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
