"""Preparations for the pages about linked sites."""

from tests import servers
from tests.integration.manual.preparations.steps import (
    deploy,
    prepares,
    printed,
    query,
    rows,
    start_deployment,
)

SITE2 = "--config .primacy/site2/primacy.toml"


@prepares("topics/sites.md")
def multi_primary(reader):
    reader.replace("--topology ring", "--topology ring --nodes 1")
    reader.replace(
        "primacy down",
        """primacy sql --config .primacy/site3/primacy.toml -c 'SELECT text FROM notes'
        primacy down""",
    )
    output = reader.run_through("link pause")
    assert "from site1" in output
    assert "from site2" in output
    reader.sh("mkdir east west; cd east")
    deploy(reader, name="east")
    query(reader, "CREATE TABLE notes (text TEXT PRIMARY KEY); INSERT INTO notes VALUES ('east')")
    reader.replace("primacy init", "mv east.sqlite ../west; cd ../west; primacy init")
    reader.run_through("link copy")
    start_deployment(reader)
    for site, other in (("east", "west"), ("west", "east")):
        reader.sh(f"""
            cd ../{site}
            (umask 077; openssl rand -hex 16 >../{other}/{site}.pw)
            primacy user add link --read-only --feed --password-file ../{other}/{site}.pw
            cp tls/ca.crt ../{other}/{site}-ca.crt
        """)
        reader.replace(f"# at {site}", f"cd ../{site}")
    reader.finish()
    query(reader, "INSERT INTO notes VALUES ('west')", "--config ../west/primacy.toml")
    reader.sh("primacy link verify")
    assert rows(reader, "SELECT text FROM notes ORDER BY 1") == [("east",), ("west",)]


def write_apart(reader, at_first, at_second):
    """Write at two sites that cannot reach each other, and let them merge."""
    reader.sh("primacy link verify; primacy link pause")
    query(reader, at_first)
    query(reader, at_second, SITE2)
    reader.sh("primacy link resume; primacy link verify")


@prepares("topics/conflicts.md")
def conflicts(reader):
    reader.sh("""
        primacy up --sites 2 --nodes 1
        primacy sql -c "
            CREATE TABLE pages (path TEXT PRIMARY KEY, title TEXT, views INTEGER DEFAULT 0);
            CREATE TABLE scores (player TEXT PRIMARY KEY, best INTEGER);
            CREATE TABLE orders (id INTEGER PRIMARY KEY, status TEXT);
            CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE, city TEXT);
            INSERT INTO pages (path) VALUES ('/');
            INSERT INTO scores VALUES ('ann', 0);
            INSERT INTO orders VALUES (1, 'new')"
    """)
    reader.save("def furthest", "merging.py")
    reader.sh("""
        for site in .primacy/site?; do
            cp merging.py $site
            printf '[conflicts.callbacks]\\nfurthest = "merging.py:furthest"' >>$site/primacy.toml
        done
    """)
    reader.run_through("callback:furthest")
    writes = """
        UPDATE pages SET title = '{}', views = views + 1;
        UPDATE scores SET best = {};
        UPDATE orders SET status = '{}';
        INSERT INTO users (name, city) VALUES ('ann', '{}')
    """
    write_apart(
        reader,
        writes.format("Home", 42, "shipped", "Rome"),
        writes.format("Start", 7, "paid", "Oslo"),
    )
    merged = rows(reader, "SELECT title, views, best, status FROM pages, scores, orders")
    assert merged == [("Start", 2, 42, "shipped")]
    assert 'losing (site site1): title="Home"' in reader.run_through("conflicts list")
    withheld = printed(reader, "primacy conflicts list --withheld").split()[0]
    reader.replace("restore 2", f"restore {withheld}")
    assert "Rows restored: 1. Still withheld: 0." in reader.run_through("conflicts restore")
    reader.sh("primacy link verify")
    users = rows(reader, "SELECT name, city FROM users ORDER BY name", SITE2)
    assert users == [("ann", "Rome"), ("ann2", "Oslo")]


@prepares("topics/sites.md#mariadb-sites")
def mariadb_sites(reader):
    servers.directory("mariadb")
    assert "running" in reader.run_through("link status")
    reader.sh("primacy down; mkdir east west; cd east")
    for site in ("east", "west"):
        reader.sh(f"""
            cd ../{site}
            primacy up --engine mariadb --nodes 1 --set cluster.name={site}
            {site.upper()}_URL=$(primacy link url)
        """)
        other = "west" if site == "east" else "east"
        reader.replace(f"primacy link add {other}", f"cd ../{site}; primacy link add {other}")
    reader.run_through("link add")
    east, west = (
        f"mariadb -S ../{site}/.primacy/a/run/db.sock app -Ne" for site in ("east", "west")
    )
    reader.sh(f"""
        {east} 'CREATE TABLE notes (id int PRIMARY KEY, text text)'
        primacy link verify
        primacy link pause
        {east} "INSERT INTO notes VALUES (1, 'east')"
        {west} "INSERT INTO notes VALUES (1, 'west')"
        primacy link resume || true
        is_stopped() {{ (primacy link status || true) | grep stopped; }}
        eventually is_stopped
    """)
    reader.finish()
    assert [printed(reader, f"{sql} 'SELECT text FROM notes'") for sql in (east, west)] == [
        "east"
    ] * 2
