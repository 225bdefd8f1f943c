"""Preparations for the pages about applications."""

from tests.integration.manual.preparations.steps import (
    deploy_for_applications,
    prepares,
    query,
    start_local_cluster,
)


@prepares("topics/driver.md")
def driver(reader):
    schema = "CREATE TABLE orders (what); CREATE TABLE stock (n); INSERT INTO stock VALUES (5)"
    deploy_for_applications(reader, schema)
    assert reader.run_through("primacy.connect") == "tea\n"
    reader.finish()
    reader.python("assert connection.execute('SELECT n FROM stock').fetchall() == [(4,)]")


@prepares("topics/frameworks.md")
def frameworks(reader):
    deploy_for_applications(reader, "CREATE TABLE shop_order (id INTEGER PRIMARY KEY, item)")
    reader.run_through("DATABASES")
    reader.python("""
        import django
        from django.conf import settings
        from django.db import models

        settings.configure(DATABASES=DATABASES)
        django.setup()

        class Order(models.Model):
            item = models.TextField()

            class Meta:
                app_label = "shop"

        def send_confirmation(order):
            print("confirmed", order.item)
    """)
    reader.run_through("@transactional")
    assert reader.python("place_order('tea')") == "confirmed tea\n"
    reader.save("def register", "functions.py")
    reader.sh(
        """primacy up --nodes 1 --dir local --set "sqlite.functions=['$PWD/functions.py']" """
    )
    assert "b.org" in query(reader, "SELECT domain('a@b.org')", "--config local/primacy.toml")


@prepares("topics/replicas.md")
def read_scaling(reader):
    start_local_cluster(reader)
    reader.python("""
        import primacy
        from sqlalchemy import Column, Integer, Text
        from sqlalchemy.orm import declarative_base

        class Note(declarative_base()):
            __tablename__ = "notes"
            id = Column(Integer, primary_key=True)
            text = Column(Text)

        connection = primacy.connect(url)
        connection.execute("CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT)")
        application, SECRET_KEY = print, "a secret of the site, long enough to sign with"
    """)
    reader.finish()
    reader.python("assert reader.execute('SELECT count(*) FROM notes').fetchone()")
    reader.python("assert [note.text for note in notes] == ['hello']")


@prepares("topics/changes.md#the-change-feed")
def changes(reader):
    start_local_cluster(reader, "--nodes 1")
    query(reader, "CREATE TABLE stock(item TEXT PRIMARY KEY, n)")
    query(reader, "INSERT INTO stock VALUES ('tea', 1); UPDATE stock SET n = 2")
    assert "(item='tea', n=1) -> (item='tea', n=2)" in reader.run_through("primacy changes")
    reader.python("saved_position, update_index, save = 'oldest', print, lambda position: None")
    reader.replace("follow=True", "follow=False")
    assert "update {'item': 'tea'} {'item': 'tea', 'n': 2}" in reader.run_through("feed")


@prepares("topics/libsql.md")
def libsql(reader):
    output = reader.run_through("curl")
    assert '"error"' not in output
    assert "tea" in query(reader, "SELECT item FROM orders")


@prepares("manual/from-sqlite.md#importing-and-exporting-data")
def existing_data(reader):
    reader.python("""
        import sqlite3
        sqlite3.connect("app.db").executescript("CREATE TABLE t (a); INSERT INTO t VALUES ('kept')")
    """)
    reader.finish()
    reader.python("assert sqlite3.connect('copy.db').execute('SELECT a FROM t').fetchall()")
    assert "kept" in query(reader, "SELECT a FROM t", "--config empty/primacy.toml")


@prepares("topics/testing.md")
def testing(reader):
    reader.save("def test_", "test_orders.py")
    reader.save("@pytest.fixture", "conftest.py")
    reader.sh("""
        echo 'def test_shared(cluster): assert cluster.primary' >test_shared.py
        pytest -q | grep '2 passed'
    """)


@prepares("topics/changes.md")
def csv(reader):
    start_local_cluster(reader, "--nodes 1")
    reader.sh("printf 'name;city\\r\\nAda;London\\r\\n' >customers.csv")
    assert "1 row imported" in reader.run_through(".import")
    reader.finish()
    assert "Ada,London" in reader.sh("cat customers.csv")


@prepares("topics/frameworks.md#programs-that-use-sqlite3")
def sqlite3_programs(reader):
    reader.sh("""
        echo 'import sqlite3; db = sqlite3.connect("app.db")' >app.py
        python -c "$(cat app.py); db.executescript('CREATE TABLE t AS SELECT 7')"
        echo 'print(db.execute("SELECT * FROM t").fetchall())' >>app.py
    """)
    assert "[(7,)]" in reader.run_through("primacy exec")
    url = reader.sh("echo $APP_DATABASE").strip()
    reader.replace("primacy://app:PASSWORD@10.0.0.1,10.0.0.2,10.0.0.3/db?tls_ca=tls/ca.crt", url)
    reader.finish()
    reader.python("assert connection.execute('SELECT * FROM t').fetchall() == [(7,)]")
