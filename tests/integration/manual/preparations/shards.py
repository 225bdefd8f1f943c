"""Preparations for the pages about sharded databases."""

import json
from pathlib import Path

from tests.integration.manual.preparations import tenant_site
from tests.integration.manual.preparations.steps import (
    deploy,
    prepares,
    printed,
    query,
    rows,
    use_single_nodes,
)


@prepares("topics/sharding.md")
def sharding(reader):
    reader.replace(
        "primacy down\n",
        """primacy sql -c "SELECT count(*) || ' accounts' FROM accounts" | grep '1000 accounts'
        primacy shard status --json >/tmp/rebalanced.json
        primacy down\n""",
    )
    reader.run_through("shard rebalance")
    shards = json.loads(printed(reader, "cat /tmp/rebalanced.json"))["shards"]
    assert [250 < shard["rows"]["accounts"] < 420 for shard in shards.values()] == [True] * 3
    reader.sh("mkdir real; cd real")
    deploy(reader, "--engine postgresql")
    reader.sh("cp -p app.password s1.password")
    assert "primacy+shards://" in reader.run_through("shard add")
    assert rows(reader, "SELECT current_user") == [("app",)]


@prepares("topics/sharded-queries.md")
def sharded_queries(reader):
    use_single_nodes(reader)
    plan = reader.run_through("shard explain")
    assert plan in reader.page.read_text()
    reader.finish()
    assert rows(reader, "SELECT count(DISTINCT id) FROM orders") == [(3,)]


@prepares("reference/sharded-sql.md")
def sharded_sql(reader):
    reader.sh("primacy up --shards 2 --nodes 1; primacy shard table plans --reference")
    reader.sh('primacy sql -c "CREATE TABLE plans (id int PRIMARY KEY)"')


@prepares("reference/sharded-sql.md#functions-triggers-and-policies")
def sharded_routines(reader):
    use_single_nodes(reader)
    reader.finish()
    assert rows(reader, "SELECT id, balance FROM accounts ORDER BY id") == [(1, 100), (2, 105)]


@prepares("topics/sharded-queries.md#transactions")
def sharded_transactions(reader):
    reader.sh("""
        primacy up --shards 2 --nodes 1
        primacy shard table accounts --key id --by range --bounds 2
        export DATABASE_URL=$(primacy shard url)
    """)
    query(reader, "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    query(reader, "INSERT INTO accounts VALUES (1, 100), (2, 100)")
    reader.finish()
    assert reader.python("print(total, first)") == "200 90\n"


@prepares("topics/gateway.md")
def gateway(reader):
    use_single_nodes(reader)
    assert "Edsger" in reader.run_through("pg_dump")
    reader.sh("grep Grace dump.sql")


@prepares("topics/gateway.md#running-it-without-systemd")
def shard_gateway(reader):
    reader.sh("""
        primacy up --shards 2 --nodes 1 --engine postgresql --json >up.json
        primacy shard table accounts --key id --by hash
        primacy sql -c "CREATE TABLE accounts (id serial PRIMARY KEY, name text NOT NULL)"
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=gateway -keyout server.key \\
            -addext subjectAltName=IP:10.0.0.9 -out server.crt
    """)
    reader.replace("server.key", "server.key >serve.log 2>&1 &")
    reader.finish()
    served = "host=10.0.0.9 port=6432 user=app sslmode=verify-full sslrootcert=server.crt"
    reader.sh(
        f"PGPASSWORD=$(cat .primacy/s1/app.password); eventually psql '{served}' -c 'SELECT 1'"
    )
    assert printed(reader, f"psql '{served}' -Atc 'SELECT count(*) FROM accounts'") == "2"


def append_block(reader, fragment, path):
    reader.save(fragment, "/tmp/block")
    reader.leave_out(fragment)
    reader.sh(f"cat /tmp/block >>{path}")


def start_application(reader):
    """Start new processes before the old ones end, and wait until they have written."""
    reader.sh("""
        cd ~/site
        old=${writer:-}; generation=$((${generation:-0} + 1))
        mkdir run$generation
        ln -s ../ledger run$generation/ledger
        (cd run$generation; python ../app.py write >log 2>&1 && touch ended) &
        writer=run$generation
        [ -z "$old" ] || touch $old/stop
        [ -z "$old" ] || { eventually test -e $old/ended || { cat $old/log; false; } }
    """)
    wait_for_writes(reader)


def wait_for_writes(reader):
    """The writer ends at its first error."""
    count = "$(($(wc -l <~/site/ledger) + 12))"
    reader.sh(f"eventually has_more {count} || {{ cat ~/site/$writer/log; false; }}")


def use_one_host_for_each_cluster(reader):
    """Single nodes without systemd or SSH, which the tests of deployments cover."""
    reader.sh(r"""
        mkdir -p /tmp/bin; PATH=/tmp/bin:$PATH
        printf '#!/bin/sh\n[ "$1" = -r ] || cp "${1#*:}" "$2"\n' >/tmp/bin/scp
        printf '#!/bin/sh\n[ $(grep -c . ~/site/ledger) -gt $1 ]\n' >/tmp/bin/has_more
        chmod +x /tmp/bin/*
    """)
    for network in ("10.0.0", "10.0.1"):
        hosts = ",".join(f"{network}.{number}:3307" for number in (1, 2, 3))
        reader.replace(
            f"'postgresql://app@{hosts}", f"--single-node 'postgresql://app@{network}.1:3307"
        )
    reader.replace(" --node b=10.0.1.2 --node c=10.0.1.3", " --profile wan")
    reader.replace("/etc/primacy/shards", "/tmp/shards")
    psql = "psql -h /var/lib/primacy/shop2/a/run/postgresql -p 3306 -U postgres"
    reset = f"{psql} -c \"ALTER ROLE app PASSWORD '$(cat app.password)'\""
    reader.replace("primacy deploy --reset-password", reset)
    reader.replace("primacy deploy", "start_nodes a; eventually primacy status")


@prepares("topics/django-shards.md")
def django_shards(reader):
    use_one_host_for_each_cluster(reader)
    reader.python(f"open('/tmp/app.py', 'w').write({Path(tenant_site.__file__).read_text()!r})")
    reader.sh("mkdir ~/shop ~/site; cd ~/shop")
    deploy(reader, "--engine postgresql --profile wan", hosts="--node a=10.0.0.1")
    reader.sh("""
        cd ~/site; cp /tmp/app.py .; django-admin startproject config .
        python app.py create $(cat ~/shop/app.password) 10.0.0.1
        python manage.py makemigrations work; python manage.py migrate; python app.py fill
        touch ledger
        sed -i '/^class Task/,$d' work/models.py
    """)
    append_block(reader, "class Task", "~/site/work/models.py")
    append_block(reader, "def primary_key", "~/site/work/tenant_keys.py")
    append_block(reader, "DatabaseFeatures", "~/site/config/settings.py")
    start_application(reader)
    reader.run_through("SET log_statement")
    start_application(reader)
    reader.sh("cd ~/site; python app.py use; python app.py lock_with_project org; cd ~/shop")
    reader.replace("check statements.log", "check statements.log || [ $? = 1 ]")
    report = reader.run_through("shard check")
    assert " 1 refused, 0 not checked" in report
    assert "Add work_project.org_id to the join" in report
    assert "confidential" not in report

    reader.run_through("shard gateway")
    reader.sh("""
        primacy shard serve --file bundles/shards.gateway/gateway.toml >gateway.log 2>&1 &
        eventually grep listening gateway.log
    """)
    reader.replace('"gateway-ca.crt"', '"/tmp/home/shop/tls/gateway-ca.crt"')
    append_block(reader, "DATABASES", "~/site/config/settings.py")
    start_application(reader)
    reader.run_through("shard rebalance")
    wait_for_writes(reader)
    reader.sh("cd ~/site; python app.py use")
    assert "cannot be locked" in reader.sh("python app.py lock_with_project org 2>&1 || true")

    reader.sh("echo '    due = models.DateField(null=True, blank=True)' >>work/models.py")
    append_block(reader, "class Comment", "work/models.py")
    reader.finish()
    wait_for_writes(reader)
    reader.sh("touch $writer/stop; eventually test -e $writer/ended; python app.py comment")
    tasks, revisions = json.loads(printed(reader, "python app.py totals"))
    assert tasks == revisions
    shards = json.loads(printed(reader, "primacy shard status --json --config ~/shop"))["shards"]
    assert all(each["rows"][f"work_{t}"] for each in shards.values() for t in ("task", "comment"))
