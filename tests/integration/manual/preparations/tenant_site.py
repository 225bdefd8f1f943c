"""A multi-tenant Django application. Run as a program, it fills, uses or checks its database."""

import itertools
import json
import os
import sys
import time
from pathlib import Path

MODELS = """
from django.contrib.auth.models import User
from django.db import models

class Organization(models.Model):
    name = models.CharField(max_length=40, unique=True)

class Project(models.Model):
    org = models.ForeignKey(Organization, models.CASCADE)
    name = models.CharField(max_length=40)
    revision = models.IntegerField(default=0)

    class Meta:
        unique_together = [("org", "name")]

class Label(models.Model):
    org = models.ForeignKey(Organization, models.CASCADE)
    name = models.CharField(max_length=40)

class Task(models.Model):
    org = models.ForeignKey(Organization, models.CASCADE)
    project = models.ForeignKey(Project, models.CASCADE)
    assignee = models.ForeignKey(User, models.SET_NULL, null=True, blank=True)
    labels = models.ManyToManyField(Label, blank=True)
    title = models.CharField(max_length=100)
"""
URLS = """
from django.contrib import admin
from django.urls import path
from work.models import Project, Task

admin.site.register(Project)
admin.site.register(Task, search_fields=["title"], list_display=["title", "project"])
urlpatterns = [path("admin/", admin.site.urls)]
"""
SETTINGS = """
ALLOWED_HOSTS = ["testserver"]
INSTALLED_APPS += ["work"]
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql", "NAME": "app", "USER": "app",
    "PASSWORD": {!r}, "HOST": {!r}, "PORT": 3307,
}}}}
"""
TENANTS = 12
PAUSE_S = 0.1


def create(password, host):
    """Complete the project that `django-admin startproject config .` has written."""
    Path("work").mkdir()
    Path("work/__init__.py").touch()
    Path("work/models.py").write_text(MODELS)
    Path("config/urls.py").write_text(URLS)
    with Path("config/settings.py").open("a") as settings:
        settings.write(SETTINGS.format(password, host))


def fill():
    from django.contrib.auth.models import User
    from work.models import Label, Organization, Project, Task

    user = User.objects.create_superuser("admin")
    for number in range(TENANTS):
        org = Organization.objects.create(name=f"org{number}")
        project = Project.objects.create(org=org, name="launch")
        Label.objects.create(org=org, name="urgent")
        Task.objects.bulk_create(
            Task(org=org, project=project, assignee=user, title="old") for _ in range(20)
        )


def write():
    """Write until the file `stop` exists, and list each acknowledged task in the file `ledger`."""
    from django.db import transaction
    from work.models import Label, Project, Task

    projects = list(Project.objects.values_list("org", "pk"))
    with Path("ledger").open("a", buffering=1) as ledger:
        for org, pk in itertools.cycle(projects):
            if Path("stop").exists():
                return
            with transaction.atomic():
                task = Task.objects.create(org_id=org, project_id=pk, title="new")
            with transaction.atomic():
                project = Project.objects.select_for_update().get(org=org, pk=pk)
                project.revision += 1
                project.save()
            task.labels.add(Label.objects.get(org=org))
            print(task.pk, file=ledger)
            time.sleep(PAUSE_S)


def lock_with_project(org_filter):
    from django.db import transaction
    from work.models import Task

    task = Task.objects.order_by("pk").last()
    filters = dict.fromkeys(org_filter.split(), task.org_id)
    with transaction.atomic():
        Task.objects.select_for_update().select_related("project").get(pk=task.pk, **filters)


def use():
    from django.contrib.auth.models import User
    from django.db.models import Count
    from django.test import Client
    from work.models import Project, Task

    lock_with_project("org project__org")
    counted = Project.objects.annotate(n=Count("task")).order_by("org")
    assert [each.n >= 20 for each in counted] == [True] * TENANTS
    client = Client()
    client.force_login(User.objects.get())
    for project in (counted[0], counted[1], counted[2]):
        form = {"org": project.org_id, "project": project.pk, "title": "confidential"}
        assert client.post("/admin/work/task/add/", form).status_code == 302
        task = Task.objects.get(title="confidential")
        page = f"/admin/work/task/{task.pk}"
        assert client.post(f"{page}/change/", form | {"title": "edited"}).status_code == 302
        assert b"1 result" in client.get("/admin/work/task/?q=EDITED").content
        assert client.post(f"{page}/delete/", {"post": "yes"}).status_code == 302


def comment():
    from django.db import IntegrityError
    from work.models import Comment, Project, Task

    for project in Project.objects.all():
        task = Task.objects.filter(org=project.org_id).first()
        Comment.objects.create(org_id=task.org_id, task=task, text="done")
    try:
        Comment.objects.create(org_id=task.org_id, task_id=0, text="orphan")
    except IntegrityError:
        return
    raise AssertionError("the foreign key is not enforced")


def totals():
    from django.db.models import Sum
    from work.models import Project, Task

    ledger = sorted(map(int, Path("ledger").read_text().split()))
    stored = sorted(Task.objects.filter(title="new", labels__name="urgent").values_list("pk"))
    assert [pk for (pk,) in stored] == ledger
    json.dump([len(ledger), Project.objects.aggregate(n=Sum("revision"))["n"]], sys.stdout)


if __name__ == "__main__":
    if sys.argv[1] != "create":
        import django

        os.environ["DJANGO_SETTINGS_MODULE"] = "config.settings"
        django.setup()
    globals()[sys.argv[1]](*sys.argv[2:])
