"""Builds the settings of a node's server."""

from primacy.engines.mariadb.settings import MariaDbSettings


def settings(folder, node="a", peers="abc", **more):
    return MariaDbSettings(
        cluster="shop",
        node=node,
        server_id=peers.index(node) + 1,
        peers=dict.fromkeys(peers),
        clone_addresses={},
        state_dir=folder / node,
        bind_host="127.0.0.1",
        port=1,
        cluster_secret=b"",
        **more,
    )
