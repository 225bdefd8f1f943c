"""Run the test suites of other projects against a temporary cluster.

    python scripts/compatibility.py sqlalchemy [--asyncio] [PYTEST OPTIONS]
    python scripts/compatibility.py sqlite3 DIRECTORY

DIRECTORY is CPython's `Lib/test` for the running version of Python. The results are described in
docs/contributors/suites.md.
"""

import fnmatch
import os
import sqlite3
import subprocess
import sys
import tempfile
import tomllib
import unittest
from contextlib import chdir, suppress
from pathlib import Path

import test

import primacy
from primacy import driver
from primacy.driver.dump import quoted_name

SQLITE3_MODULES = "dbapi transactions types factory userfunctions hooks regression"
DIFFERENCES = Path(__file__).with_name("sqlite3_differences.toml")
DEPENDS_ON_TIME = "ProgressTests.test_opcode_count"
"""It compares two counts of calls to a progress handler, which the driver calls by time."""

REQUIREMENTS = """
from sqlalchemy.testing import exclusions, requirements

class Requirements(requirements.SuiteRequirements):
    pass

for state, names in ((exclusions.closed, {closed}), (exclusions.open, {opened})):
    for name in names:
        setattr(Requirements, name, property(lambda _, state=state: state()))
"""
UNSUPPORTED = """
    schemas temporary_tables temporary_views temp_table_reflection
    parens_in_union_contained_select_w_limit_offset parens_in_union_contained_select_wo_limit_offset
    implicitly_named_constraints
"""
SUPPORTED = """
    views ctes json_type savepoints autocommit window_functions regexp_match tuple_in update_from
    intersect except_ nullsordering computed_columns computed_columns_stored reflects_pk_names
    check_constraint_reflection table_ddl_if_exists index_ddl_if_exists dbapi_lastrowid
    reflect_table_options computed_columns_reflect_persisted
"""
NEED_SCHEMAS = "(test_check_constraint and [True) or (test_metadata and -True])"
"""These tests use a second schema without declaring it as a requirement."""


def run_sqlalchemy(url, *options):
    if "--asyncio" in options:
        url = url.replace("primacy:", "primacy+asyncio:")
    files = {
        "requirements.py": REQUIREMENTS.format(
            closed=UNSUPPORTED.split(), opened=SUPPORTED.split()
        ),
        "test.cfg": "[sqla_testing]\nrequirement_cls=requirements:Requirements\nprofile_file=none",
        "conftest.py": "from sqlalchemy.testing.plugin.pytestplugin import *",
        "pytest.ini": "[pytest]\npython_classes = *Test\naddopts = -q --disable-warnings",
        "test_suite.py": "from sqlalchemy.testing.suite import *",
    }
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-k",
        f"not ({NEED_SCHEMAS})",
        "--dburi",
        url,
        *(o for o in options if o != "--asyncio"),
    ]
    with tempfile.TemporaryDirectory() as directory:
        for name, text in files.items():
            Path(directory, name).write_text(text)
        env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(command, cwd=directory, env=env, check=False).returncode


def run_sqlite3(url, directory):
    """Every database name is given one redirected path. The cluster is emptied between tests."""
    names, opened = [], []
    admin = driver.connect(url, isolation_level=None, foreign_keys="off")
    scratch = tempfile.TemporaryDirectory()
    path = Path(scratch.name, "suite.db")
    redirection = primacy.redirect(path, f"{url}?timeout_s=8")
    redirected = sqlite3.connect

    def connect(database, *args, **options):
        os.fspath(database)
        opened.append(redirected(path, *args, **options))
        return opened[-1]

    class Result(unittest.TestResult):
        def stopTest(self, case):  # noqa: N802 - unittest's name.
            names.append(name_of(case))
            while opened:
                with suppress(Exception):
                    driver.Connection.close(opened.pop())
            listing = "SELECT type, name FROM sqlite_schema WHERE type IN ('table', 'view')"
            for kind, name in admin.execute(listing).fetchall():
                if not name.startswith("sqlite_"):
                    admin.execute(f"DROP {kind} IF EXISTS {quoted_name(name)}")

    test.__path__.insert(0, directory)  # Python's own package has the helpers, `test.support`.
    modules = [f"test.test_sqlite3.test_{each}" for each in SQLITE3_MODULES.split()]
    suite = unittest.defaultTestLoader.loadTestsFromNames(modules)
    sqlite3.connect = connect
    with scratch, redirection, chdir(scratch.name):
        result = suite.run(Result())
    return report_sqlite3(result, names)


def name_of(case):
    return getattr(case, "test_case", case).id().split(".", 3)[-1]


def listed_reasons(names):
    """Return the reason for each of these tests that is listed."""
    reasons = {}
    for reason, patterns in tomllib.loads(DIFFERENCES.read_text()).items():
        for pattern in patterns:
            reasons |= dict.fromkeys(fnmatch.filter(names, pattern), reason)
    return reasons


def report_sqlite3(result, names):
    """Fail unless the tests that do not pass are exactly the listed ones."""
    problems = {
        name_of(case): text.strip().splitlines()[-1]
        for case, text in result.failures + result.errors + result.skipped
    }
    reasons = listed_reasons(names)
    for name, problem in sorted(problems.items()):
        sys.stdout.write(f"{name}: {reasons.get(name) or f'NOT LISTED: {problem}'}\n")
    for name in sorted(reasons.keys() - problems.keys()):
        sys.stdout.write(f"{name}: LISTED, but it passes\n")
    sys.stdout.write(f"{result.testsRun - len(problems)} of {result.testsRun} tests passed\n")
    return reasons.keys() != problems.keys() - {DEPENDS_ON_TIME}


if __name__ == "__main__":
    if sys.argv[1:2] != ["sqlalchemy"] and sys.argv[1:-1] != ["sqlite3"]:
        sys.exit(__doc__)
    run = run_sqlalchemy if sys.argv[1] == "sqlalchemy" else run_sqlite3
    settings = {"cluster": {"lease_ttl_s": 30}}
    with primacy.local_cluster(nodes=1, partitions=False, settings=settings) as cluster:
        sys.exit(run(cluster.url, *sys.argv[2:]))
