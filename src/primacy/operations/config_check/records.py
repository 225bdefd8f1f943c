"""The request that `config apply` puts into the store, the nodes' answers, and their verdict.

The nodes check a new configuration file on their own hosts; see `exchange.py`. To show that they
share one archive, each writes a small object there, its *marker*, and lists those of the others.
"""

from collections.abc import Iterator, Sequence
from itertools import combinations

import msgspec

from primacy.config import Problem
from primacy.config.changes import Changed
from primacy.config.engines import ENGINE_KEYS
from primacy.model import NodeId

REQUESTS_PREFIX = "cluster/config-checks/requests/"
ANSWERS_PREFIX = "cluster/config-checks/answers/"
CHECK_WITHIN_S = 45.0
UNFIT = "the new configuration does not work on this host: "
"""Starts the `ConfigSeen.problem` of a node whose check of the published file failed."""
ARCHIVE_KEYS = frozenset({"backup.url", "backup.key_file", "backup.credentials_file"})

_CHECKED_KEYS = ("tls.", "api.", "etcd.", *(f"{each.section}." for each in ENGINE_KEYS.values()))


class Request(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    """Sixteen random hexadecimal digits."""
    text: str
    archive_owner: str = ""
    """The id by which the cluster's archive names its owner, if the cluster has one yet."""
    archive_url: str = ""
    """Where the cluster has created its archive, if anywhere."""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    node: NodeId
    is_done: bool = True
    """False while the node is still checking."""
    problems: tuple[Problem, ...] = ()
    fingerprints: dict[str, str] = {}
    """A salted hash of each secret file that must be the same on all nodes, by key."""
    markers: frozenset[NodeId] | None = None
    """The nodes whose markers this one found in the archive, after it had written its own."""


def needs_check(changed: Sequence[Changed]) -> bool:
    """Whether one of these keys can name a file or an address."""
    return any(each.key in ARCHIVE_KEYS or each.key.startswith(_CHECKED_KEYS) for each in changed)


def verdict(answers: Sequence[Answer]) -> list[Problem]:
    """The problems of the nodes, and the ways in which they disagree."""
    nodes: dict[Problem, list[NodeId]] = {}
    for answer in answers:
        for problem in answer.problems:
            nodes.setdefault(problem, []).append(answer.node)
    found = [Problem(p.key, p.value, f"on {', '.join(on)}: {p.rule}") for p, on in nodes.items()]
    return [*found, *_different_files(answers), *_separate_archives(answers)]


def _different_files(answers: Sequence[Answer]) -> Iterator[Problem]:
    for key in sorted({key for answer in answers for key in answer.fingerprints}):
        groups: dict[str, list[NodeId]] = {}
        for answer in answers:
            if key in answer.fingerprints:
                groups.setdefault(answer.fingerprints[key], []).append(answer.node)
        if len(groups) > 1:
            sides = " and ".join(", ".join(each) for each in groups.values())
            yield Problem(key, "", f"the file differs between {sides}. Copy one to every host")


def _separate_archives(answers: Sequence[Answer]) -> Iterator[Problem]:
    """Report each pair of nodes of which neither has seen the other's marker.

    Of two nodes that share the storage, the later one must have seen that of the earlier one.
    """
    seen = {each.node: each.markers for each in answers if each.markers is not None}
    pairs = [
        f"{a} and {b}" for a, b in combinations(seen, 2) if a not in seen[b] and b not in seen[a]
    ]
    if pairs:
        rule = f"is not the same storage on {'; '.join(pairs)}. Use a shared volume or a bucket"
        yield Problem("backup.url", "", rule)
