"""The side process that serves the etcd v3 API on a node's `etcd_port`.

It answers from a `Mirror`, its own copy of the store's keys. When a newer process takes over the
port, this one finishes its open requests and exits.
"""

from functools import partial

from primacy.gateway.etcd import peers, server
from primacy.gateway.etcd.mirror import Mirror, Peer
from primacy.gateway.etcd.service import Member, Service, id_of
from primacy.node.components import Components, store_client
from primacy.node.service_port import REPLACED_WITHIN_S, ServicePort
from primacy.runtime.descriptors import allow_open_files

OPEN_FILES = 1 << 20
"""The agent restarts a process that has run out of descriptors."""


async def serve(parts: Components, port: ServicePort) -> None:
    allow_open_files(OPEN_FILES)
    config = parts.config
    network = parts.config.network(parts.node)
    cluster = config.cluster.name + config.cluster.id

    def members() -> list[Member]:
        return [
            # The fields are the name, the peer URL, the client URL, and whether it is a learner.
            Member(name, f"primacy://{node.peer}", config.etcd_url(name), not node.voter)
            for name, node in config.nodes.items()
        ]

    def others() -> list[Peer]:
        addresses = [node.etcd for name, node in config.nodes.items() if name != parts.node]
        return [partial(peers.fetch, network, each, id_of(cluster)) for each in addresses]

    async with store_client(config, parts.clock, near=parts.node) as store:
        service = Service(
            Mirror(store, parts.clock, others),
            cluster=cluster,
            node=parts.node,
            members=members,
            requires_certificate=network.requires_tls,
        )
        async with server.serving(service, port.listener, network, parts.events) as running:
            await service.mirror.try_sync()  # A process that it replaces serves until then.
            async with port.serving():
                await port.replaced.wait()
                await running.drain(REPLACED_WITHIN_S)
