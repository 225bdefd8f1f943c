"""Reports the queries whose answers differ."""

import pytest


def assert_none(differences):
    if found := list(filter(None, differences)):
        pytest.fail(
            f"{len(found)} differ:\n" + "\n".join(sorted(found, key=len)[:12]), pytrace=False
        )
