"""Finds the shell and Python blocks of the manual's pages."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
PATTERNS = [
    "README.md",
    "docs/getting-started.md",
    "docs/faults.md",
    "docs/api.md",
    "docs/guides/*.md",
    "docs/engines/*.md",
    "docs/reference/shard*.md",
]
ON_BOOTED_HOSTS = {"installing", "deployment", "clients", "maintaining-hosts"}
"""These pages need hosts with systemd or keepalived, which a sandbox does not have."""
FIRST_STEPS = {"README", "getting-started"}
"""These pages have tests of their own, which run in CI."""

LANGUAGES = {"sh": "sh", "bash": "sh", "shell": "sh", "console": "sh", "python": "python"}
FENCED = re.compile(
    r"^(?: *<!-- not run: (?P<reason>[^\n]+) -->\n)? *```(?P<tag>\w*)\n(?P<text>.*?)^ *```$",
    re.DOTALL | re.MULTILINE,
)


@dataclass(frozen=True)
class Block:
    place: str
    language: str
    text: str
    why_not_run: str | None

    @property
    def promised_output(self):
        """The results that the block shows in comments, as in `print(row)  # (1, 'tea')`."""
        return re.findall(r"print\(.*\)  # ([(\[].*)", self.text)


def blocks_of(page):
    text = page.read_text()
    found = []
    for match in FENCED.finditer(text):
        if match["tag"] not in LANGUAGES:
            continue
        body = textwrap.dedent(match["text"])
        if match["tag"] == "console":
            body = "".join(re.findall(r"^\$ ((?:.*\\\n)*.*\n)", body, re.MULTILINE))
        line = text.count("\n", 0, match.start("text"))
        found.append(Block(f"{page.name}:{line}", LANGUAGES[match["tag"]], body, match["reason"]))
    return found


def pages():
    """Return the pages that have examples, by their names without the suffix."""
    paths = [path for pattern in PATTERNS for path in sorted(ROOT.glob(pattern))]
    assert len({path.stem for path in paths}) == len(paths)
    return {
        path.stem: path for path in paths if blocks_of(path) and path.stem not in ON_BOOTED_HOSTS
    }
