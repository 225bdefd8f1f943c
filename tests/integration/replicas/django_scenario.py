"""Django's settings are global, so this runs in a process of its own. It prints what it read."""

import json
import random
import sys
from contextlib import ExitStack

import django
import pymysql
from django.conf import settings
from django.db import connection, models, transaction
from django.db.models.expressions import RawSQL

from primacy.integrations.middleware import HEADER, ReadYourWritesWSGI
from primacy.integrations.replicas.django import ReplicaRouter


class Router(ReplicaRouter):
    max_lag_s = 600.0
    wait_s = float(sys.argv[2])


pymysql.install_as_MySQLdb()
settings.configure(DATABASES=json.loads(sys.argv[1]), DATABASE_ROUTERS=["__main__.Router"])
django.setup()


class Note(models.Model):
    id = models.IntegerField(primary_key=True)
    n = models.IntegerField()

    class Meta:
        app_label = "notes"
        db_table = "notes"


def read():
    note = Note.objects.get(id=1)
    sys.stdout.write(f"{note._state.db}:{note.n} ")  # noqa: SLF001  # Documented by Django.
    return note


def request(view, token=""):
    def application(_environ, start_response):
        view()
        start_response("200 OK", [])

    headers = {}
    wrapped = ReadYourWritesWSGI(application, "secret")
    wrapped({"HTTP_PRIMACY_TOKEN": token}, lambda _status, sent: headers.update(sent))
    return headers.get(HEADER)


request(read, request(lambda: Note.objects.update(n=10)))
connection.cursor().execute("UPDATE notes SET n = 11")
note = read()
note.n = 12
with transaction.atomic():
    note.save()
    read()
read()


def after(*statements):
    """Read on a connection that has run these statements, and then replace that connection."""
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
    read()
    connection.close()


def connection_state():
    early = Note.objects.raw("SELECT * FROM notes")
    with transaction.atomic():
        Note.objects.update(n=-1)
        assert early[0].n == -1
        transaction.set_rollback(True)
    after("SELECT abs(1)")
    after("BEGIN", "UPDATE notes SET n = 13")
    after("CREATE TEMPORARY TABLE notes (id int, n int)", "INSERT INTO notes VALUES (1, 14)")
    read()


def postgresql_state():
    with connection.cursor() as cursor:
        cursor.execute("CREATE FUNCTION enter() RETURNS void AS 'SET app.tenant = 1' LANGUAGE sql")
    after("SET app.tenant = 1")
    after("SELECT enter()")
    connection.ensure_connection()
    connection.connection.execute("SET TIME ZONE 'Asia/Tokyo'")
    after()

    def copy():
        with connection.cursor().copy("COPY notes FROM STDIN"):
            pass

    assert request(copy)
    assert not request(read)
    lock = models.Func("id", function="pg_try_advisory_lock", output_field=models.BooleanField())
    assert Note.objects.annotate(lock=lock).get().lock
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_unlock(1)")
        assert cursor.fetchone() == (True,)
    read()


def postgresql_differences():
    def value(sql):
        return Note.objects.annotate(value=RawSQL(sql, [])).get().value

    with connection.cursor() as cursor:
        cursor.execute("CREATE UNLOGGED TABLE scratch AS SELECT 7 AS n")
    assert value("SELECT n FROM scratch") == 7
    connection.close()
    connection.settings_dict["OPTIONS"]["options"] = "-c app.tenant=b"
    assert value("current_setting('app.tenant', true)") == "b"


def routed_and_unrouted_reads_agree(seed):
    """Each query is built before a random step, and runs after it."""
    draw, blocks = random.Random(seed), ExitStack()
    tenant = RawSQL("current_setting('app.tenant', true)", [])
    queries = [
        lambda notes: notes.annotate(tenant=tenant),
        lambda notes: notes.annotate(tenant=tenant).iterator(),
        lambda notes: notes.raw(f"SELECT *, {tenant.sql} AS tenant FROM notes"),
    ]
    steps = [
        *3 * [lambda: Note.objects.update(n=models.F("n") + 1)],
        *2 * [lambda: (blocks.close(), connection.close())],
        lambda: blocks.enter_context(transaction.atomic()),
        lambda: connection.cursor().execute("SET app.tenant = 2"),
        lambda: connection.cursor().execute("SELECT enter()"),
    ]
    sources = set()
    with blocks:
        for step in range(30):
            query = draw.choice(queries)
            both = query(Note.objects), query(Note.objects.using("default"))
            draw.choice(steps)()
            (routed,), (unrouted,) = both
            assert (routed.n, routed.tenant) == (unrouted.n, unrouted.tenant), step
            sources.add(routed._state.db)  # noqa: SLF001  # Documented by Django.
    assert sources == {"default", "replica"}


connection_state()
if connection.vendor == "postgresql":
    postgresql_state()
    routed_and_unrouted_reads_agree(seed=0)
    postgresql_differences()
