"""The `[store]` section, which puts a cluster's state in an existing coordination service."""

from collections.abc import Iterator
from pathlib import Path

from primacy.config.base import Section
from primacy.config.problems import Problem
from primacy.coordination.url import parse_url
from primacy.errors import Rejected


class StoreSection(Section):
    """Where the cluster's state and the primary's lease are kept."""

    url: str = ""
    """An etcd, ZooKeeper, Consul or Kubernetes URL to use instead of the embedded store. The
    cluster's name is added to its path. While the cluster runs, only its option
    `accept_lost_leases` can be changed."""
    only: bool = False
    """Run only the embedded store, for locks and keys. All nodes must have `database = false`."""

    @property
    def service(self) -> str:
        """The scheme of the external store, or an empty string."""
        return self.url.partition(":")[0]

    @property
    def is_one_object(self) -> bool:
        """Whether the store keeps all keys in one small object."""
        return self.service not in ("", "etcd")

    @property
    def default_lease_s(self) -> float | None:
        # `require_store` returns the lease that suits this kind of service.
        return parse_url(self.url).require_store() if self.url else None

    def problems(self, *, has_databases: bool, consensus: str) -> Iterator[Problem]:
        if self.only and (has_databases or self.url):
            yield Problem("store.only", "true", "needs database = false on all nodes and no url")
        if not self.url:
            return
        if consensus != "raft":
            yield Problem("cluster.consensus", repr(consensus), "has no effect with store.url")
        try:
            url = parse_url(self.url)
            url.require_store()
        except Rejected as error:
            yield Problem("store.url", "", str(error))
            return
        for key, value in url.options.items():
            if key in ("password", "token"):
                rule = f"must not contain a {key}, because this file is shared: use {key}_file"
                yield Problem("store.url", "", rule)
            if (key.startswith("tls_") or key.endswith("_file")) and not Path(value).is_absolute():
                yield Problem("store.url", "", f"{key} must be an absolute path")
