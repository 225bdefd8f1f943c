"""An earlier release on the administrator's machine."""

import sys
import zipfile

from tests import releases
from tests.integration.manual import wheels

EARLIER = "PYTHONPATH=/opt/earlier"
"""Makes the command that follows use the earlier release."""
BUILD = ["build", "--wheel", "--no-build-isolation", "--python", sys.executable]


def unpack_earlier_release(site, tmp_path, release):
    wheels.uv(*BUILD, "-o", tmp_path, releases.unpack(release, tmp_path / "earlier"))
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        wheel.extractall(site.admin.path("/opt/earlier"))
