"""Preparations for the pages about the engines."""

import json

from tests import servers
from tests.integration.manual.preparations.steps import prepares, primary_of, printed, query, rows


@prepares("topics/postgresql.md")
def postgresql(reader):
    reader.run_through("primacy up")
    directory = primary_of(reader)
    reader.replace("STATE_DIR", directory)
    reader.replace("DATABASE_PORT", f"$(sed -n 4p {directory}/data/pgdata/postmaster.pid)")
    reader.replace("psql -h", "printf 'secret\\nsecret\\n' | psql -h")
    reader.finish()
    login = """psql "$(local_cluster url | sed 's,//[^@]*@,//shop:secret@,')" """
    assert printed(reader, f"{login} -Atc 'SELECT current_user'") == "shop"


@prepares("topics/mariadb.md")
def mariadb(reader):
    servers.directory("mariadb")
    directory = primary_of(reader, "--engine mariadb")
    reader.replace("STATE_DIR", directory)
    reader.sh(f"printf '[client]\\nsocket={directory}/run/db.sock\\n' >~/.my.cnf")
    reader.finish()
    reader.sh("grep 'CREATE DATABASE' shop.sql; grep 'CREATE USER.*shop' users.sql")


@prepares("topics/mariadb.md#mysql")
def mysql(reader):
    reader.sh(f"PATH={servers.directory('mysql')}/bin:$PATH")
    reader.run_through("primacy up")
    reader.sh(f"""
        printf '[client]\\nsocket={primary_of(reader)}/run/db.sock\\n' >~/.my.cnf
        mysql -e 'CREATE DATABASE shop'
    """)
    reader.finish()
    reader.sh("grep 'CREATE DATABASE.*shop' shop.sql; if grep SQL_LOG_BIN shop.sql; then false; fi")


@prepares("topics/sqlite.md")
def sqlite(reader):
    reader.sh("primacy up --nodes 1")
    query(reader, "CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(4000000)); DELETE FROM t")
    before = rows(reader, "PRAGMA page_count")[0][0]
    reader.finish()
    assert rows(reader, "PRAGMA page_count")[0][0] < before / 10


@prepares("manual/clients.md#keeping-sessions-through-a-switchover")
def sessions(reader):
    reader.sh("primacy up --engine postgresql --nodes 1; url=$(local_cluster url)")
    reader.sh("cd .primacy")
    reader.replace("scp -r", "cp -rp")
    reader.replace("web-1:/etc/", "/etc/")
    reader.replace("/etc/primacy-router", "/tmp/primacy-router")
    reader.replace("router.toml", "router.toml >router.log 2>&1 &")
    reader.finish()
    reader.sh("""
        PGPASSWORD=$(cat app.password)
        eventually psql 'host=127.0.0.1 port=3307 user=app sslmode=disable' -c 'CREATE TABLE t ()'
        psql "$url" -c 'TABLE t'
    """)


@prepares("manual/damage.md#diverged-transactions")
def diverged(reader):
    """Write to a MariaDB replica, and replay what its agent saves on a scratch server."""
    servers.directory("mariadb")
    primary = primary_of(reader, "--engine mariadb")
    replica = primary[:-1] + ("b" if primary.endswith("a") else "a")
    reader.sh(f"""
        mariadb --socket {primary}/run/db.sock \\
            -e 'CREATE DATABASE shop; CREATE TABLE shop.orders (item varchar(20) PRIMARY KEY)'
        start_mariadb scratch --skip-networking
        mariadb-dump --socket {primary}/run/db.sock --no-data --databases shop \\
            | mariadb --socket /tmp/scratch/socket
        eventually mariadb --socket {replica}/run/db.sock \\
            -e "INSERT INTO shop.orders VALUES ('errant tea')"
        is_saved() {{ primacy diverged list --json | jq -e '.diverged[] | select(.ended != "")'; }}
        eventually is_saved
    """)
    saved = json.loads(printed(reader, "primacy diverged list --json"))["diverged"][0]
    server, _, sequence = saved["first"].rpartition("-")
    reader.replace("a-7-4711", saved["id"])
    reader.replace("GTID_BEFORE", f"{server}-{int(sequence) - 1}")
    reader.replace("LAST_GTID", saved["last"])
    reader.replace("binlog.000007", f"{replica}/diverged/{saved['id']}/binlog.0*")
    reader.replace("SCRATCH_SOCKET", "/tmp/scratch/socket")
    assert "errant tea" in reader.run_through("diverged show")
    reader.finish()
    assert "errant tea" in reader.sh(
        "mariadb -S /tmp/scratch/socket -e 'SELECT * FROM shop.orders'"
    )
    reader.sh("eventually primacy status")
