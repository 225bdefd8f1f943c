"""Preparations for the pages about locks, elections and keys."""

from tests import servers
from tests.integration.manual.preparations.steps import prepares, start_local_cluster


@prepares("topics/locks.md")
def locks(reader):
    start_local_cluster(reader, "--store-only")
    reader.python("""
        import sqlite3, sys

        url = store_url
        sys.argv.append(url)
        connection = sqlite3.connect(":memory:")
        connection.execute("CREATE TABLE reports (state)")

        async def work(token):
            print(token)
    """)
    reader.replace("schedule(term.token)", "break")
    reader.sh("""
        printf '#!/bin/sh\\necho "$0 has token $PRIMACY_TOKEN"\\n' | tee backup.sh >worker
        chmod +x backup.sh worker
    """)
    assert "./backup.sh has token" in reader.run_through("./backup.sh")
    assert "./worker has token" in reader.run_through("./worker")


@prepares("topics/recipes.md")
def recipes(reader):
    start_local_cluster(reader)
    reader.replace("-- date", "-- date & cron=$!")
    for _ in range(8):
        reader.run_through("async def example")
        reader.python("await run(example, store_url)")
    reader.sh("python -m http.server --bind 127.0.0.1 8081 &")
    reader.finish()
    reader.python("await run(example, store_url)")
    reader.sh("""
        kill -0 $cron
        is_in_dns() {
            python -c 'import dns.resolver as r; print(r.resolve_at(
                "127.0.0.1", "web.primacy", "SRV", port=8600).rrset)' | grep 8081
        }
        eventually is_in_dns
    """)


@prepares("topics/locks.md#election-algorithms")
def election_algorithms(reader):
    reader.sh("printf '#!/bin/sh\\necho refreshed\\n' >refresh-cache; chmod +x refresh-cache")
    assert "refreshed" in reader.run_through("./refresh-cache")


@prepares("topics/backends.md#the-etcd-api")
def etcd_api(reader):
    servers.directory("etcd")
    assert '"value":"aGVsbG8="' in reader.run_through("curl").replace(" ", "")
