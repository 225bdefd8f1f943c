"""A host's configuration does not decide which of the administrator's keys are written or sent."""

import shutil
import tomllib

import pytest
import tomlkit

from primacy.config import load
from primacy.config.named_files import named_files
from primacy.deploy.directory import _Fetch
from primacy.deploy.logins import Login
from primacy.errors import Rejected
from primacy.local.options import merged
from primacy.security import bundles

FILE = """
cluster = {name = "shop", engine = "sqlite"}
tls = {mode = "require"}
nodes = {a = {host = "a.invalid"}, b = {host = "b.invalid"}, c = {host = "c.invalid"}}
"""


class LocalSession:
    """Runs a host's operations in this process."""

    async def call(self, operation, **arguments):
        return operation(**arguments)


@pytest.fixture
def admin(tmp_path):
    path = tmp_path / "admin/primacy.toml"
    bundles.write_file(path, FILE.encode())
    bundles.create_secret(path.with_name("primacy.secret"))
    bundles.create_certificates(load(path))
    shutil.copytree(bundles.write_bundle(load(path), FILE, "a"), tmp_path / "host")
    return path.parent


async def fetch(admin, settings):
    theirs, shown = admin.with_name("host") / "primacy.toml", []
    theirs.write_text(tomlkit.dumps(merged(tomllib.loads(FILE), settings)))
    fetching = _Fetch(LocalSession(), theirs, admin / "primacy.toml", shown.append)
    return await fetching.run(Login("a.invalid")), shown


@pytest.mark.parametrize(
    "name",
    [
        *("ca/ca.key", "tls/../ca/ca.key", "tls/admin.pem", "tls/admin-eve.pem", "tls/node-b.pem"),
        *(
            "tls/user-app.pem",
            "bundles/b/tls/node-b.pem",
            ".profile",
            "x/.git/config",
            "keys/backup",
        ),
    ],
)
async def test_only_ordinary_files_travel(admin, name):
    is_ordinary = name == "keys/backup"
    bundles.write_file(admin.with_name("host") / name, b"the host's")
    bundles.create_secret(admin / name)
    fetched, warnings = await fetch(admin, {"backup": {"url": "/archive", "key_file": name}})
    assert ((admin / name).read_bytes() == b"the host's") == is_ordinary
    assert bool(warnings) != is_ordinary
    assert (bundles.write_bundle(fetched.config, FILE, "a") / name).exists() == is_ordinary
    assert all(each.is_portable for each in named_files(fetched.config)) == is_ordinary


@pytest.mark.parametrize("directory", ["admin", "new"])
@pytest.mark.parametrize("name", ["ca/ca.key", "tls/admin.pem", "tls/node-b.pem"])
async def test_host_cannot_call_another_key_its_own(admin, directory, name):
    admin = admin.with_name(directory)
    with pytest.raises(Rejected, match="unexpected paths"):
        await fetch(admin, {"tls": {"key_file": name}})
    assert (await fetch(admin, {}))[1] == []
