"""When a SQLite node opens its port for SQL over HTTP."""

import pytest

from primacy.config import Config


@pytest.mark.parametrize(
    ("insecure", "sqlite", "expected"),
    [
        (False, {}, True),
        (False, {"http": False}, False),
        (True, {}, False),
        (True, {"http": True}, True),
        (True, {"users_file": "users"}, True),
    ],
)
def test_anonymous_access_from_the_network_must_be_requested(insecure, sqlite, expected):
    cluster = {"name": "shop", "engine": "sqlite", "insecure": insecure}
    tree = {"cluster": cluster, "sqlite": sqlite, "nodes": {"a": {"host": "127.0.0.1"}}}
    assert Config.model_validate(tree).serves_http is expected
