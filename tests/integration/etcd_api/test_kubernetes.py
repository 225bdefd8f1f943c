"""A real kube-apiserver keeps its objects in the etcd API."""

from types import SimpleNamespace

import pytest
import requests
from tests.coordination_services import LEAKY_CLIENTS, SECRET, Kubernetes

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, LEAKY_CLIENTS]


def test_api_server_stores_many_events_and_the_largest_config_map(tmp_path):
    options = {"nodes": 1, "store_only": True, "etcd_api": True, "partitions": False}
    with primacy.local_cluster(**options) as cluster, requests.Session() as session:
        server = Kubernetes(tmp_path)
        server.etcd = SimpleNamespace(process=cluster)
        server.command += [f"--etcd-servers={cluster.etcd_endpoints[0]}"]
        del server.command[1]
        session.trust_env, session.verify = False, str(server.ca)
        session.headers["Authorization"] = f"Bearer {SECRET}"
        base = f"https://{server.address}/api/v1/namespaces/default"
        try:
            server.start()
            for number in range(1100):
                about = {"kind": "Pod", "name": "web", "namespace": "default"}
                event = {"metadata": {"name": f"event-{number}"}, "involvedObject": about}
                session.post(f"{base}/events", json=event).raise_for_status()
            large = {"metadata": {"name": "large"}, "data": {"key": "x" * (1 << 20)}}
            session.post(f"{base}/configmaps", json=large).raise_for_status()
            assert session.get(f"{base}/configmaps/large").json()["data"] == large["data"]
            assert len(session.get(f"{base}/events").json()["items"]) >= 1100
        finally:
            server.kill()
