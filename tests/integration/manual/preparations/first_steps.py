"""Checks of the pages that a new user reads first."""

from tests.integration.manual.preparations.steps import query, start_local_cluster


def check_readme(reader):
    assert "hello" in reader.run_through("--kill")
    start_local_cluster(reader)
    assert "fencing token:" in reader.run_through("primacy.connect")
    assert "from Python" in query(reader, "SELECT * FROM notes")


def check_getting_started(reader):
    reader.run_before("sys.argv")
    start_local_cluster(reader)
    reader.python("import sys; sys.argv.append(url)")
    assert "[(1, 'hello'), (2, 'from Python')]" in reader.run_through("sys.argv")
    after_crash = reader.run_through("--kill")
    assert "from Python" in after_crash
    assert "failover" in after_crash
