"""Whole MariaDB and MySQL clusters with TLS."""

from tests import servers

from primacy.local.cluster import local_cluster


def secure_cluster(engine, *, tls=True, nodes=3, more=None):
    server = servers.program(engine, f"{engine}d")
    settings = {"cluster": {"lease_ttl_s": 10.0}, engine: {"server": server, "user": "nobody"}}
    return local_cluster(
        engine=engine,
        tls=tls,
        nodes=nodes,
        settings=settings | (more or {}),
        partitions=False,
        timeout_s=240,
    )
