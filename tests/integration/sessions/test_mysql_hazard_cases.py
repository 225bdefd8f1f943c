"""Each case of `mysql_hazards.py` is refused, or leaves what its client saw on every copy."""

import json
import re
from datetime import UTC, datetime

import pymysql
import pytest
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_hazards import REFUSED, WORKING, Overlapping
from tests.integration.sessions.mysql_support import APP, as_root, mysql_cluster, opened
from tests.integration.sessions.support import succeed
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers]

QUICK = ("widened-key", "volatile-default", "new-cascade", "stop-words")
BATCHES = {
    "repaired": {name: case for name, case in WORKING.items() if not case.needs_clone},
    "cloned": {name: case for name, case in WORKING.items() if case.needs_clone},
    "refused": REFUSED,
}


def run(client, request):
    """Return the first result. A later statement's error is raised too."""
    with client.cursor() as cursor:
        cursor.execute(request)
        first = cursor.fetchall()
        while cursor.nextset():
            pass
    return first


def run_case(cluster, case, database, *, is_stored):
    def send(requests):
        for each in requests:
            run(client, each.replace("hazards.", f"{database}."))

    requests = case.requests
    if is_stored:
        body = "; ".join(requests)
        requests = [f"CREATE PROCEDURE hazards.p() BEGIN {body}; END", "CALL hazards.p()"]
    with opened(cluster, cluster.url) as client, opened(cluster, cluster.url) as other:
        send([f"CREATE DATABASE {database}", f"USE {database}"])
        other.select_db(database)
        for step in case.before:
            if isinstance(step, Overlapping):
                send(["BEGIN", step.first])
                run(other, step.second)
            send(["COMMIT" if isinstance(step, Overlapping) else step])
        if not case.says or (is_stored and case.works_in_procedure):
            return send(requests)
        says = case.says.replace("hazards.", f"{database}.")
        with pytest.raises(pymysql.MySQLError, match=f"1674, .primacy: .*{says}"):
            send(requests)
        return send(case.advised)


def contents(cluster, questions):
    """Return each database's answer to its question, and the definitions of its tables."""
    found = {}
    with opened(cluster, cluster.url, use_unicode=False, conv={}) as client:
        for database, question in questions.items():
            client.select_db(database)
            tables = [name.decode() for (name,) in run(client, "SHOW TABLES")]
            definitions = [run(client, f"SHOW CREATE TABLE {each}")[0][1] for each in tables]
            # A rollback or an ignored duplicate advances the primary's counter alone.
            definitions = [re.sub(rb" AUTO_INCREMENT=\d+", b"", each) for each in definitions]
            found[database] = (run(client, question), definitions)
    return found


def run_cases(cluster, cases):
    """Run each case directly and in a procedure. Return the questions, and what was seen."""
    as_root(cluster, f"GRANT ALL ON `case%`.* TO {APP}", f"GRANT CREATE USER ON *.* TO {APP}")
    questions, seen = {}, {}
    for name, case in cases.items():
        for route in ("direct", "stored") * (case.only_on in ("", cluster.config.cluster.engine)):
            database = f"case_{name.replace('-', '_')}_{route}"
            try:
                run_case(cluster, case, database, is_stored=route == "stored")
            except BaseException as error:
                error.add_note(f"in {database}")
                raise
            questions[database] = case.question
            seen |= contents(cluster, {database: case.question})
    return questions, seen


def wait_until_healthy(cluster):
    def is_healthy():
        """The crashed node may have been copied anew, which `status` says until it is dismissed."""
        problems = json.loads(command(cluster, "status", "--json").stdout)["problems"]
        return all("its server crashed during or just after" in each for each in problems)

    cluster.wait_until_ready()
    until(is_healthy, "all copies are checked, repaired or cloned", within_s=300)


def test_a_switchover_leaves_what_the_client_saw():
    with mysql_cluster("mariadb", nodes=2) as cluster:
        questions, seen = run_cases(cluster, {name: (WORKING | REFUSED)[name] for name in QUICK})
        cluster.switchover()
        assert contents(cluster, questions) == seen


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("batch", BATCHES)
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_each_hazard_is_refused_or_survives_a_failover_and_a_restore(server, batch, tmp_path):
    with mysql_cluster(server, backup=str(tmp_path / "archive")) as cluster:
        questions, seen = run_cases(cluster, BATCHES[batch])
        first = cluster.kill()
        second = cluster.wait_until_ready()
        assert contents(cluster, questions) == seen

        cluster.start(first)
        wait_until_healthy(cluster)
        (third,) = set(cluster.nodes) - {first, second}
        cluster.switchover(third)
        assert contents(cluster, questions) == seen

        moment = datetime.now(UTC).isoformat()
        until(lambda: as_root(cluster, f"SELECT UTC_TIMESTAMP() > '{moment[:19]}'")[0][0])
        as_root(cluster, f"DROP DATABASE {min(questions)}")
        cluster.wait_until_archived()
        succeed(cluster, "restore", "--in-place", "--to-time", moment, "--yes")
        cluster.wait_until_ready()
        assert contents(cluster, questions) == seen
