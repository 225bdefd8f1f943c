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
