"""The agent's threads share one heap, because separate ones would each keep their peak size."""

from pathlib import Path

import pytest

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.soak]

THREAD_HEAP_BYTES = 64 << 20
"""glibc reserves this much, aligned to its size, for the heap of a thread."""


def thread_heaps(pid):
    """Return the ends of the regions that are reserved for such heaps but not yet in use."""
    regions = (line.split() for line in Path(f"/proc/{pid}/maps").read_text().splitlines())
    ends = (int(span.split("-")[1], 16) for span, access, *_ in regions if access == "---p")
    return [end for end in ends if end % THREAD_HEAP_BYTES == 0]


def test_threads_of_the_agent_have_no_heaps_of_their_own():
    with primacy.local_cluster(nodes=1, partitions=False) as cluster:
        agent = cluster.processes.pids(cluster.primary)["agent"]
        assert len(list(Path(f"/proc/{agent}/task").iterdir())) > 3
        assert thread_heaps(agent) == []
