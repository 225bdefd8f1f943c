"""Finds the shell and Python blocks of the manual's pages."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
LANGUAGES = {"sh": "sh", "bash": "sh", "shell": "sh", "console": "sh", "python": "python"}
FENCED = re.compile(
    r"^(?: *<!-- not run: (?P<reason>[^\n]+) -->\n)? *```(?P<tag>\w*)\n(?P<text>.*?)^ *```$",
    re.DOTALL | re.MULTILINE,
)


@dataclass(frozen=True)
class Block:
    page: Path
    line: int
    language: str
    text: str
    why_not_run: str | None

    @property
    def place(self):
        return f"{self.page.name}:{self.line}"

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
        found.append(Block(page, line, LANGUAGES[match["tag"]], body, match["reason"]))
    return found
