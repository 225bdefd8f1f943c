"""The pytest plugin, which provides the `primacy_cluster` fixture wherever primacy is installed."""

from collections.abc import Iterator

import pytest

from primacy import local_cluster
lazy from primacy.local.cluster import Cluster


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "primacy_cluster(**options): arguments of primacy.local_cluster()"
    )


@pytest.fixture
def primacy_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A new three-node SQLite cluster. Configure it with `@pytest.mark.primacy_cluster(...)`."""
    marker = request.node.get_closest_marker("primacy_cluster")
    with local_cluster(**(marker.kwargs if marker else {})) as cluster:
        yield cluster
