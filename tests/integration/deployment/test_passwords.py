"""A deployment tries the user's password on the real server, and resets it only if asked."""

import asyncio

import pytest
from tests.integration.mysql.secure_clusters import secure_cluster

from primacy.deploy import tasks

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_existing_user_keeps_its_password_until_it_is_reset(engine):
    with secure_cluster(engine, nodes=1) as cluster:
        login = {"config": str(cluster.config_path), "user": "shop"}

        def refusal(password):
            return asyncio.run(tasks.log_in(**login, node="a", password=password))

        assert asyncio.run(tasks.create_user(**login, primary="a", password="first-secret"))
        assert refusal("first-secret") == ""
        assert tasks.WRONG_PASSWORD.search(refusal("second %@/secret"))
        assert not asyncio.run(tasks.create_user(**login, primary="a", password="second %@/secret"))
        assert refusal("second %@/secret") == ""
