"""Divides the manual's examples into parts, each of which runs by itself.

A part is named by a link from docs/, such as `manual/backups.md#restoring-one-table`. It ends where
the page's next part begins.
"""

import math

from markdown.extensions.toc import slugify
from tests.integration.manual.blocks import FENCED, ROOT, blocks_of
from tests.integration.manual.preparations import PREPARATIONS

DOCS = ROOT / "docs"
PATTERNS = ["manual/*.md", "topics/*.md", "reference/api.md", "reference/shard*.md"]
ON_BOOTED_HOSTS = [
    "manual/installing.md",
    "manual/deployment.md",
    "manual/clients.md",
    "manual/maintaining-hosts.md",
]
"""These parts need hosts with systemd or keepalived, which a sandbox does not have."""
GETTING_STARTED = "manual/getting-started.md"
"""This part has a test of its own."""
PARTS = [*PREPARATIONS, *ON_BOOTED_HOSTS, GETTING_STARTED]


def all_blocks():
    return [block for each in PATTERNS for page in DOCS.glob(each) for block in blocks_of(page)]


def blocks_of_part(part):
    page = page_of(part)
    first = first_line_of(part)
    starts = [first_line_of(each) for each in PARTS if page_of(each) == page]
    end = min((line for line in starts if line > first), default=math.inf)
    return [block for block in blocks_of(page) if first <= block.line < end]


def page_of(part):
    return DOCS / part.partition("#")[0]


def first_line_of(part):
    anchor = part.partition("#")[2]
    if not anchor:
        return 1
    prose = FENCED.sub(lambda block: "\n" * block[0].count("\n"), page_of(part).read_text())
    for number, line in enumerate(prose.splitlines(), start=1):
        if line.startswith("#") and slugify(line, "-") == anchor:
            return number
    raise LookupError(f"There is no heading for {part}.")
