"""Withheld rows across a failover, a restore and Django migrations."""

from pathlib import Path

import pytest
from tests.integration.multiprimary.django_project import Project
from tests.integration.multiprimary.sites import (
    LONG_LEASE,
    command,
    rows,
    verify,
    write,
)

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.soak]

REPOSITORY = Path(__file__).parents[3]
TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)"
INDEX = "CREATE UNIQUE INDEX once ON t(v)"
VALUES = "SELECT v FROM t ORDER BY v"


def withheld_ids(site):
    return [each["id"] for each in command(site, "conflicts", "list", "--withheld")["conflicts"]]


def cluster(name, *, nodes=1, lease=LONG_LEASE["cluster"], **options):
    settings = {"cluster": lease | {"name": name}}
    return primacy.local_cluster(nodes=nodes, settings=settings, partitions=False, **options)


def collide(east, west):
    command(east, "link", "add", "west", west.config_path)
    write(east, TABLE)
    write(east, INDEX)
    verify(west)
    command(west, "link", "pause")
    for site in (east, west):
        write(site, "INSERT INTO t(v) VALUES('a')")
    command(west, "link", "resume")
    verify(west)


def test_new_primary_restores_a_row_that_its_predecessor_withheld():
    with cluster("east", nodes=3, lease={"lease_ttl_s": 10}) as east, cluster("west") as west:
        collide(east, west)
        assert east.kill() != east.primary
        write(east, "UPDATE t SET v = 'b'")
        assert command(east, "conflicts", "restore", *withheld_ids(east))["restored"] == 1
        verify(west)
        assert rows(west, VALUES) == [("a",), ("b",)]


def test_site_restored_from_a_backup_has_its_withheld_rows(tmp_path):
    with cluster("west") as west:
        with cluster("east", backup=str(tmp_path / "archive")) as east:
            collide(east, west)
            east.wait_until_archived()
            command(east, "restore", "--output", tmp_path / "restored")
        with cluster("east", source=tmp_path / "restored") as east:
            command(east, "link", "add", "west", west.config_path)
            command(east, "conflicts", "restore", *withheld_ids(east), "--set", "v=b")
            verify(west)
            assert rows(west, VALUES) == [("a",), ("b",)]


MODELS = """from django.db import models
class {tag}(models.Model):
    name = models.TextField(unique=True)
class Order(models.Model):
    main = models.ForeignKey({tag}, models.CASCADE, related_name="+")
    tags = models.ManyToManyField({tag})
"""
MIGRATION = """from django.db import migrations, models
class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [
        migrations.RenameModel("Tag", "Label"),
        migrations.AddField("Order", "status", models.TextField(default="new")),
    ]
"""


def test_withheld_rows_follow_django_migrations(tmp_path):
    project, models = Project(tmp_path), tmp_path / "shop/models.py"
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write("INSTALLED_APPS += ['shop']\n")
    models.write_text(MODELS.format(tag="Tag"))
    with cluster("east") as east, cluster("west") as west:
        command(east, "link", "add", "west", west.config_path)
        project.manage(east, "makemigrations", "shop")
        project.manage(east, "migrate")
        verify(west)
        command(west, "link", "pause")
        create = (
            "tag = Tag.objects.create(name='red'); Order.objects.create(main=tag).tags.add(tag)"
        )
        for site in (east, west):
            project.run(site, f"from shop.models import *; {create}")
        command(west, "link", "resume")
        verify(west)

        models.write_text(MODELS.format(tag="Label"))
        (tmp_path / "shop/migrations/0002_label.py").write_text(MIGRATION)
        project.manage(east, "migrate")
        verify(west)
        restore = ("conflicts", "restore", "--all", "--table", "shop_label", "--set", "name=rose")
        assert command(west, *restore) == {"restored": 3, "withheld": 0}
        verify(west)
        joined = "shop_order AS o JOIN shop_order_tags ON o.id = order_id JOIN shop_label AS l"
        query = f"SELECT name, status FROM {joined} ON l.id = label_id ORDER BY 1"
        assert rows(east, query) == [("red", "new"), ("rose", "new")]
