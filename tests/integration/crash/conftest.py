import pytest
from tests.loops import why_no_loop

from primacy.local.network import why_no_namespaces


@pytest.fixture
def _disks_and_namespaces() -> None:
    if reason := why_no_loop() or why_no_namespaces():
        pytest.skip(f"unavailable: {reason}")
