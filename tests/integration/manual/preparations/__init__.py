"""What each page assumes that its reader has done, and checks of what its examples achieve.

A function prepares one part of a page: from the top or from a heading, up to the next part. Each
part gets a new sandbox, and the blocks that the function has not run follow it. Put anything that a
reader could not guess into the page instead.
"""

from tests.integration.manual.preparations import (  # noqa: F401 - they register their pages.
    applications,
    backups,
    coordination,
    engines,
    migrations,
    operations,
    shards,
    sites,
    walkthroughs,
)
from tests.integration.manual.preparations.steps import PREPARATIONS

__all__ = ["PREPARATIONS"]
