"""Preparations for the pages that take an existing application to production."""

import difflib
import re
from pathlib import Path

from tests import servers
from tests.integration.manual.blocks import ROOT
from tests.integration.manual.preparations.steps import (
    prepares,
    printed,
    query,
    rows_of_file,
    start_deployment,
)

APPLICATION = """\
import sqlite3
with sqlite3.connect("app.db") as db:
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("CREATE TABLE IF NOT EXISTS runs (id INTEGER PRIMARY KEY)")
    print("run", db.execute("INSERT INTO runs DEFAULT VALUES").lastrowid)
"""
QUESTIONS = """
SELECT count(*), count(*) FILTER (WHERE email = 'ann@example.com'), min(placed::date),
    current_setting('statement_timeout'), current_setting('work_mem'), least('Zoe', 'apple'),
    (SELECT total FROM billing.totals), '01/02/2020'::date, current_setting('temp_tablespaces')
FROM orders"""
MIGRATION = """
CREATE SCHEMA audit; CREATE TABLE refunds (email citext);
ALTER TABLE orders ADD note text; CREATE INDEX ON orders (placed)"""


def mount_backups(reader):
    reader.sh("mkdir /tmp/backups")
    reader.replace("/mnt/backups", "/tmp/backups")


def start_receiver(reader, directory):
    program = (ROOT / "tests/receiver.py").read_text()
    reader.python(f"__import__('pathlib').Path('/tmp/receiver.py').write_text({program!r})")
    reader.sh(f"""
        python /tmp/receiver.py 127.0.0.1 {directory} >/tmp/received 2>&1 &
        eventually test -s {directory}/heartbeat.url
    """)


@prepares("manual/monitoring.md")
def notifications(reader):
    start_receiver(reader, ".")
    reader.run_through("primacy init")
    start_deployment(reader)
    assert reader.run_through("notify test").count(" accepted") == 6
    assert reader.sh("cat /tmp/received").count('"event": "test"') == 3


@prepares("manual/from-sqlite.md")
def sqlite_walkthrough(reader):
    mount_backups(reader)
    start_receiver(reader, "~")
    reader.sh(f"cat >app.py <<'END'\n{APPLICATION}END")
    reader.sh("python app.py; mkdir trial; cp app.py app.db trial; cd trial")
    assert "run 2" in reader.run_through("primacy up")
    reader.sh("cd ..")
    reader.run_through("primacy init")
    start_deployment(reader)
    assert "runs" in reader.run_through(".tables")
    reader.sh("cp tls/ca.crt .")
    assert "run 2" in reader.run_through("primacy exec")
    reader.finish()
    assert rows_of_file(reader, "restored.db", "SELECT id FROM runs") == [(1,), (2,)]


def start_managed_server(reader):
    """Start the old server, whose superuser cannot log in over the network."""
    script = Path(__file__).with_name("managed_shop.sql").read_text()
    reader.sh(f"""
        pg_ctl="runuser -u postgres -- /usr/lib/postgresql/15/bin/pg_ctl -D /tmp/old -l /tmp/log"
        $pg_ctl init -o '-U postgres --no-sync'
        echo 'host all admin,web all trust' >>/tmp/old/pg_hba.conf
        $pg_ctl start -o '-h 10.0.0.9 -k /tmp -c wal_level=logical'
        psql -h /tmp -U postgres -v ON_ERROR_STOP=1 <<'END'\n{script}END
    """)


def answers(reader, login):
    """What the application sees, and a dump of the whole database."""
    asked = printed(reader, f'psql -XAt {login} -U web shop -c "{QUESTIONS}"')
    skipped = "--|.(un)?restrict|ALTER DATABASE shop SET (.DateStyle|temp_t)"
    dump = f"pg_dump {login} -U admin --create shop | grep -vE '^({skipped})'"
    return asked, printed(reader, dump).splitlines()


@prepares("manual/from-postgresql.md")
def postgresql_walkthrough(reader):
    servers.directory("postgresql")
    reader.sh(f"PATH=$VIRTUAL_ENV/bin:{servers.directory('postgresql-18')}/bin:$PATH")
    mount_backups(reader)
    start_receiver(reader, "~")
    reader.replace("/var/tmp/restored", "/tmp/restored")
    start_managed_server(reader)
    before, old_dump = answers(reader, "-h 10.0.0.9")
    assert before == '1|1|2026-01-02|5s|7MB|apple|2|2020-02-01|"", pg_default'

    reader.run_through("primacy init")
    page = (ROOT / "docs/manual/from-postgresql.md").read_text()
    (added,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    reader.sh(f"tee -a primacy.toml bundles/*/primacy.toml <<'END'\n{added}END")
    start_deployment(reader)
    reader.replace("'\\password web'", "'\\password web' < <(yes secret)")
    assert "cluster_admin" in reader.run_through("current_user")
    reader.sh("export PGPASSWORD=secret; echo secret >admin.password")
    assert "can be imported" in reader.run_through("--dry-run")
    reader.replace("admin.password\n", "admin.password --yes\n")
    assert "tables are equal" in reader.run_through("--cutover")

    after, new_dump = answers(reader, "-h 10.0.0.1 -p 3307")
    assert after == before.removesuffix('"", pg_default')  # Tablespaces are left out.
    assert new_dump == old_dump, "\n".join(difflib.unified_diff(old_dump, new_dump))
    superusers = "SELECT string_agg(rolname, ',' ORDER BY rolname) FROM pg_roles WHERE rolsuper"
    assert "cluster_admin,primacy_agent" in query(reader, superusers, "--admin").split()
    query(reader, MIGRATION, "--user admin -d shop")
    assert "0" in query(reader, "SELECT count(*) FROM refunds", "--user web -d shop").split()

    assert "orders" in reader.run_through("pg_stat_user_tables")
    assert "the postgresql cluster shop" in reader.run_through("primacy restore")
    reader.finish()
    assert answers(reader, "-h 10.0.0.1 -p 3307")[0] == after
    reader.sh("primacy backup verify")
    [copy] = re.findall(r"`(primacy up --from .*?)`", page)
    copy = copy.replace("restored", "/tmp/restored").replace("NEW-DIRECTORY", "/tmp/copy")
    reader.sh(f"{copy} --nodes 1")
    assert "tea" in query(reader, "TABLE orders", "--dir /tmp/copy --admin -d shop")
