"""The previous release on the administrator's machine, with the dependencies that it had."""

import shutil

from tests import releases
from tests.integration.deployment.machines import build_program
from tests.integration.manual import wheels

EARLIER = "PATH=/opt/earlier/bin:$PATH"
"""Makes the command that follows use the earlier release."""


def install_earlier_release(
    site, tmp_path, extras, python=wheels.DEBIAN_PYTHON, release=releases.PREVIOUS
):
    """Also add its dependencies for `python` to the hosts' index. Returns its source."""
    source, program = releases.unpack(release, tmp_path / "source"), tmp_path / "earlier"
    program.mkdir()
    build_program(program, extras, source, python)
    shutil.copytree(program / "venv", site.admin.path("/opt/earlier/venv"), symlinks=True)
    shutil.copytree(program / "index", site.admin.path("/opt/admin/index"), dirs_exist_ok=True)
    site.admin.sh(r"""
        mkdir /opt/earlier/bin
        sed s,/opt/admin,/opt/earlier, /usr/local/bin/primacy >/opt/earlier/bin/primacy
        chmod +x /opt/earlier/bin/primacy
    """)
    return source
