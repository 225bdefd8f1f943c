"""Run by Django's test runner, in the example project. See test_frameworks.py."""

import itertools
import math
import sqlite3
from contextlib import closing, suppress
from decimal import Decimal

from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.backends.sqlite3._functions import register
from django.db.models import Value
from django.test import TestCase, TransactionTestCase
from tests.integration.apps.support import lost_commit, lost_request

from primacy.integrations.django import transactional

MOMENTS = ["2021-01-03 23:59:58.250000", "2024-03-31 01:30:00", None]
DAYS, TIMES = ["2024-08-31", None], ["13:04:05.000600", "00:00:00", None]
ZONES = ["UTC", "Europe/Berlin", "UTC-03:30", "+05:30", "Etc/GMT+10"]
LARGE, SMALL = ["year", "quarter", "month", "week", "day"], ["hour", "minute", "second"]
PARTS = [*LARGE, "iso_year", "week_day", "iso_week_day"]
CALLS = [
    ("django_date_extract", PARTS, DAYS),
    ("django_time_extract", SMALL, TIMES),
    ("django_datetime_extract", PARTS + SMALL, MOMENTS, ZONES, ["UTC", "Asia/Tokyo"]),
    ("django_datetime_trunc", LARGE + SMALL, MOMENTS, ZONES, ["UTC"]),
    ("django_date_trunc", LARGE, DAYS + MOMENTS, [None], [None]),
    ("django_time_trunc", SMALL, TIMES + MOMENTS, [None], [None]),
    ("django_datetime_cast_date", MOMENTS, ZONES, ["UTC"]),
    ("django_datetime_cast_time", MOMENTS, ZONES, ["UTC"]),
    ("django_time_diff", TIMES, TIMES),
    ("django_timestamp_diff", MOMENTS, MOMENTS),
    ("django_format_dtdelta", "+-", [*MOMENTS, *DAYS, 5], [86_400_000_001, None]),
    ("django_format_dtdelta", "*/", [1000], [3, 0.5]),
    ("regexp", ["(?i)^É", r"(\d)\1", None], ["été", 11, None]),
    *((name, ["abc", None], [0, 2, 8], ["xy", ""]) for name in ("lpad", "rpad")),
    *((name, ["été", None]) for name in ("md5", "sha1", "sha384", "sha512", "reverse")),
    *((name, [0.5, None]) for name in ("cot", "sign", "ceiling")),
    ("repeat", ["ab"], [0, 2]),
    ("bitxor", [5], [-3, None]),
]


class Queries(TestCase):
    def test_functions_agree_with_those_of_django(self):
        with closing(sqlite3.connect(":memory:")) as local:
            register(local)

            def both(*query):
                return [db.execute(*query).fetchone() for db in (connection.connection, local)]

            for name, *choices in CALLS:
                calls = list(itertools.product(*choices))
                sql = ",".join([f"{name}({','.join('?' * len(choices))})"] * len(calls))
                results = both(f"SELECT {sql}", sum(calls, ()))
                for call, ours, theirs in zip(calls, *results, strict=True):
                    assert ours == theirs, (name, call, ours, theirs)
            for name in ("var_pop", "var_samp", "stddev_pop", "stddev_samp"):
                (ours,), (theirs,) = both(f"SELECT {name}(value) FROM json_each('[1, 2.5, 9]')")
                assert math.isclose(ours, theirs)

    def test_types_and_placeholders(self):
        user = User.objects.create(username="a")
        with self.assertNumQueries(1):
            found = User.objects.annotate(price=Value(Decimal("1.50"))).get(username__iregex="^A")
        assert (found.date_joined, found.price) == (user.date_joined, Decimal("1.50"))
        with connection.cursor() as cursor:
            assert cursor.execute("SELECT %(a)s || '%%s'", {"a": 1}).fetchone() == ("1%s",)


class Transactions(TransactionTestCase):
    def test_rebuilding_a_table_keeps_its_children(self):
        User.objects.create(username="a").groups.create(name="staff")
        call_command("migrate", "auth", "0010", verbosity=0)
        call_command("migrate", verbosity=0)
        assert "sqlite_stat1" not in connection.introspection.table_names()
        assert User.objects.get().groups.get().name == "staff"

    def test_a_lost_commit_takes_effect_and_runs_its_hooks_once(self):
        hooks = []

        @transactional
        def create(name):
            transaction.on_commit(lambda: hooks.append(name))
            return Group.objects.create(name=name)

        for applied in (True, False):
            with lost_commit(applied=applied):
                assert create(str(applied)) == Group.objects.get(name=str(applied))
        assert hooks == ["True", "False"]

    def test_a_failed_savepoint_leaves_a_manual_transaction_usable(self):
        transaction.set_autocommit(False)
        Group.objects.create(name="a")
        with self.assertRaises(DatabaseError), lost_request(), transaction.atomic():  # noqa: PT027 - Django's runner.
            pass
        transaction.rollback()
        transaction.set_autocommit(True)
        assert not Group.objects.exists()

    def test_a_list_may_exceed_the_limit_on_parameters(self):
        ids = [Group.objects.create(name=name).pk for name in ("7", 'é"%s', "other")]
        many = range(max(ids) + 1, max(ids) + 40_000)
        found = Group.objects.filter(name__contains="", pk__in=[*ids[:2], *many]).exclude(name="7")
        assert [each.pk for each in found] == ids[1:2]
        assert Group.objects.filter(name__in=['é"%s', *map(str, many)]).filter(pk=ids[1]).exists()
        with connection.cursor() as cursor:
            sql = f"SELECT '%%s', id FROM auth_group WHERE name IN ({'%s, ' * 40_000}%s)"
            assert cursor.execute(sql, list(range(40_001))).fetchall() == [("%s", ids[0])]

    def test_a_block_that_the_cluster_kept_from_committing_raises(self):
        def in_savepoint():
            with transaction.atomic(), lost_request():
                Group.objects.count()

        def during_its_own_error():
            with lost_request(lambda each: "ROLLBACK" in str(each)), suppress(TimeoutError):  # noqa: SIM117 - for clarity.
                with transaction.atomic():
                    raise TimeoutError

        def in_save():
            with lost_request():
                Group.objects.create(name="b")

        def too_large():
            Group.objects.create(name="b" * (9 << 20))

        def before_another_block():
            with suppress(DatabaseError):
                too_large()
            with transaction.atomic():
                pass

        def before_closing():
            with suppress(DatabaseError):
                in_save()
            connection.close()

        failures = in_savepoint, during_its_own_error, in_save, too_large, before_another_block
        for fail in (*failures, before_closing):
            with self.assertRaises(DatabaseError, msg=fail), transaction.atomic():  # noqa: PT027 - Django's runner.
                Group.objects.create(name="a")
                with suppress(DatabaseError):
                    fail()
            with transaction.atomic():
                Group.objects.create(name="a")
                with suppress(DatabaseError):
                    fail()
                transaction.set_rollback(True)
            assert not Group.objects.exists()

    def test_transactional_returns_without_a_commit_only_on_request(self):
        @transactional
        def create_twice(*, gives_up):
            Group.objects.create(name="a")
            with suppress(IntegrityError):
                Group.objects.create(name="a")
            if gives_up:
                transaction.set_rollback(True)

        create_twice(gives_up=True)
        with self.assertRaises(transaction.TransactionManagementError):  # noqa: PT027 - Django's runner.
            create_twice(gives_up=False)
        assert not Group.objects.exists()

    def test_connection_that_has_lost_a_temporary_table_is_replaced(self):
        connection.cursor().execute("CREATE TEMP TABLE scratch (n)")
        assert connection.is_usable()
        with lost_request(), self.assertRaisesMessage(DatabaseError, "was lost"):
            connection.cursor().execute("SELECT * FROM scratch")
        connection.close_at = None  # As with persistent connections.
        connection.close_if_unusable_or_obsolete()
        assert connection.connection is None
        connection.cursor().execute("CREATE TEMP TABLE scratch (n)")
        assert connection.is_usable()
        connection.close()
