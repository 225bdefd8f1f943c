"""The source's role and the cluster's role of one name may be different people."""

import pytest
from tests.integration.importing.support import admin, cluster_objects, obstacles, run

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

TABLE = "CREATE TABLE ranks (id int PRIMARY KEY); ALTER TABLE ranks OWNER TO admin"


def test_a_role_is_merged_with_one_of_the_cluster_only_if_it_is_named(empty, cluster):
    admin(cluster, "CREATE ROLE web; CREATE ROLE vendor; CREATE ROLE visitor")
    empty.as_provider(f"CREATE ROLE web; CREATE ROLE vendor; {TABLE}; GRANT ALL ON ranks TO web")
    before = cluster_objects(cluster)
    refusal = obstacles(cluster, empty.url(), "--yes")
    assert "already has roles with these names: web. " in refusal
    assert ("--merge-role" in refusal, cluster_objects(cluster)) == (True, before)
    run(cluster, empty.url(), "--yes", "--merge-role=web")
    empty.as_provider("CREATE ROLE visitor; GRANT CREATE ON DATABASE shop TO visitor")
    assert "with these names: visitor" in run(cluster, "--cutover", code=2)
    rights = "SELECT has_table_privilege('web', 'public.ranks', 'INSERT'),"
    rights += " has_database_privilege('visitor', 'shop', 'CREATE')"
    assert admin(cluster, rights, "shop") == [(True, False)]
    run(cluster, "--cutover", "--merge-role=visitor")
    assert admin(cluster, rights, "shop") == [(True, True)]
