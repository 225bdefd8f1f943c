"""Django's settings are global, so this runs in a process of its own. It prints what it read."""

import json
import sys

import django
import pymysql
from django.conf import settings
from django.db import connection, models, transaction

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


connection_state()
if connection.vendor == "postgresql":
    postgresql_state()
