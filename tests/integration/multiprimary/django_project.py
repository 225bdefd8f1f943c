"""A project as `django-admin startproject` makes it, with only its database changed."""

import os
import subprocess
import sys

SETTINGS = """
import os
DATABASES = {"default": {"ENGINE": "primacy.integrations.django", "NAME": os.environ["SITE_URL"]}}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # For speed.
ALLOWED_HOSTS = ["testserver"]
"""
BROWSER = """
from django.contrib.auth.models import Group, User
from django.test import Client

def log_in(name, password):
    client, form = Client(), {"username": name, "password": password}
    return client if client.post("/admin/login/", form).status_code == 302 else None

def register(name, password):
    form = {"username": name, "password1": password, "password2": password}
    assert log_in("root", "root").post("/admin/auth/user/add/", form).status_code == 302
    User.objects.filter(username=name).update(is_staff=True)
    User.objects.get(username=name).groups.add(Group.objects.get(name="editors"))
    assert log_in(name, password).get("/admin/").status_code == 200
"""


class Project:
    def __init__(self, directory):
        self._directory = directory
        start = [sys.executable, "-m", "django", "startproject", "shop", directory]
        subprocess.run(start, check=True)
        with (directory / "shop/settings.py").open("a") as file:
            file.write(SETTINGS)

    def manage(self, site, *words):
        environment = os.environ | {"SITE_URL": site.url, "DJANGO_SETTINGS_MODULE": "shop.settings"}
        done = subprocess.run(
            [sys.executable, self._directory / "manage.py", *words],
            env=environment,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def run(self, site, code):
        """Run code that can use the admin through `log_in` and `register`."""
        return self.manage(site, "shell", "-v0", "-c", f"exec({BROWSER + code!r}, {{}})").strip()
