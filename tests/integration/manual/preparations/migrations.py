"""Preparations for the pages that bring data into a cluster or to a newer server."""

from tests import servers
from tests.integration.manual.preparations.steps import prepares, printed

ORDERS = "CREATE TABLE orders (item varchar(20) PRIMARY KEY); INSERT INTO orders VALUES ('tea')"


@prepares("topics/adopting.md")
def adopting(reader):
    adopt_mariadb(reader)
    reader.sh("primacy down; mkdir hosts; cp -p admin.password hosts; cd hosts")
    adopt_postgresql(reader)


def adopt_mariadb(reader):
    servers.directory("mariadb")
    reader.sh(f"""
        (umask 077; echo secret >admin.password)
        start_mariadb source --bind-address=127.0.0.1 --port=3306 --log-bin=binlog --server-id=9 \\
            --character-set-server=utf8mb4
        mariadb -S /tmp/source/socket -e "
            CREATE USER admin@'127.0.0.1' IDENTIFIED BY 'secret';
            GRANT ALL ON *.* TO admin@'127.0.0.1';
            CREATE DATABASE shop; USE shop; {ORDERS}"
    """)
    reader.run_through("--cutover")
    cluster = "mariadb -S .primacy/$(local_cluster primary)/run/db.sock"
    assert printed(reader, f"{cluster} -Ne 'SELECT item FROM shop.orders'") == "tea"
    assert printed(reader, "mariadb -S /tmp/source/socket -Ne 'SELECT @@read_only'") == "1"
    reader.sh("mariadb -S /tmp/source/socket -e SHUTDOWN")


def adopt_postgresql(reader):
    servers.directory("postgresql")
    reader.sh(f"""
        pg_ctl="runuser -u postgres -- $(pg_config --bindir)/pg_ctl -D /tmp/old -l /tmp/old.log"
        $pg_ctl init
        printf 'host %s admin all scram-sha-256\\n' all replication >>/tmp/old/pg_hba.conf
        $pg_ctl start -o '-h 10.0.0.9 -k /tmp'
        psql -h /tmp -U postgres -c "CREATE ROLE admin LOGIN SUPERUSER PASSWORD 'secret'; {ORDERS}"
        primacy init --name shop --engine postgresql --node a=10.0.0.1
    """)
    reader.finish()
    reader.sh("""
        primacy run --node a >a.log 2>&1 &
        primacy adopt --cutover --stop-command "$pg_ctl stop"
        eventually primacy status
    """)
    cluster = "host=10.0.0.1 port=3307 user=admin password=secret dbname=postgres"
    assert printed(reader, f"psql '{cluster}' -Atc 'TABLE orders'") == "tea"


@prepares("manual/upgrading.md#upgrading-the-database")
def database_upgrades(reader):
    older, newer = (servers.directory(f"postgresql-{each}") / "bin" for each in (15, 18))
    reader.sh(f"""
        primacy up --engine postgresql --set postgresql.bin_dir={older}
        url=$(local_cluster url)
        psql "$url" -c "{ORDERS}"
    """)
    reader.replace("18/bin\n", "18/bin --yes\n")
    reader.replace("/usr/lib/postgresql/18/bin", str(newer))
    reader.finish()
    reader.sh("eventually primacy status")
    assert printed(reader, """psql "$url" -Atc 'SHOW server_version'""").startswith("18")
    assert printed(reader, """psql "$url" -Atc 'TABLE orders'""") == "tea"
