"""The commands, pages and tests that the documentation names exist in this version."""

import itertools
import re
import subprocess
import sys
from collections.abc import Iterator

import typer
from tests.tidy.command_lines import DOCUMENTS, ROOT, problem_of

from primacy.cli.main import application

FENCED = re.compile(r"^```[^\n]*\n(.*?)^```", re.DOTALL | re.MULTILINE)
IN_LINE = re.compile(r"`(primacy [a-z][^`]*)`")
MADE = re.compile(r"(?:`|^)make ([a-z][a-z-]*)(?=[ `\n])", re.MULTILINE)
SUBSTITUTED = re.compile(r"\$\((primacy [a-z][^|)]*)[^)]*\)")
AT_START = re.compile(r"^\s*(primacy [a-z][^\n]*)", re.MULTILINE)


def test_documented_command_lines_are_valid() -> None:
    root = typer.main.get_command(application())
    shown = [(path, line) for path in DOCUMENTS for line in lines_of(path.read_text())]
    assert len(shown) > 50
    wrong = [
        f"{path.relative_to(ROOT)}: {line}: {problem}"
        for path, line in shown
        for words in alternatives(line)
        if (problem := problem_of(root, words))
    ]
    assert not wrong, "\n".join(["", *wrong])


def test_documented_make_targets_exist() -> None:
    targets = set(re.findall(r"^([a-z][a-z-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    named = [(path, name) for path in DOCUMENTS for name in MADE.findall(path.read_text())]
    assert len(named) > 20
    wrong = [
        f"{path.relative_to(ROOT)}: make {name}" for path, name in named if name not in targets
    ]
    assert not wrong, "\n".join(["", *wrong])


def lines_of(text: str) -> Iterator[str]:
    for block in FENCED.findall(text):
        joined = block.replace("\\\n", " ")
        yield from SUBSTITUTED.findall(joined)
        yield from AT_START.findall(SUBSTITUTED.sub("", joined))
    for line in IN_LINE.findall(FENCED.sub("", text)):
        yield line.replace("\n", " ")


def alternatives(line: str) -> Iterator[list[str]]:
    """Expand `log verify|dump` into two commands. Ignore anything after `--` or `#`."""
    words = itertools.takewhile(lambda word: word.strip("-#"), line.split()[1:])
    for choice in itertools.product(*(word.split("|") for word in words)):
        yield list(choice)


def test_generated_references_are_current_and_the_manual_builds(tmp_path):
    for arguments in (
        ["scripts/generate_reference.py", "--check"],
        ["-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path],
    ):
        done = subprocess.run(
            [sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
    # A fence that MkDocs has not understood becomes inline code that begins with its language.
    unread_fence = re.compile(r"<code>(?:sh|console|python|sql|toml|text)\n")
    assert [
        page for page in tmp_path.rglob("*.html") if unread_fence.search(page.read_text())
    ] == []


def test_every_page_is_in_an_index() -> None:
    indexes = {ROOT / "docs/index.md", ROOT / "docs/contributors/index.md"}
    listed = {
        (index.parent / link).resolve()
        for index in indexes
        for link in re.findall(r"\]\(([\w./-]+\.md)", index.read_text())
    }
    assert set((ROOT / "docs").rglob("*.md")) - indexes - listed == set()


def test_pages_and_headings_that_the_code_names_exist() -> None:
    named = {
        reference
        for path in (ROOT / "src").rglob("*.py")
        for reference in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text())
    }
    assert len(named) > 20
    for page, anchor in named:
        text = (ROOT / page).read_text()
        assert not anchor or f"# {anchor.replace('-', ' ')}\n" in text.lower(), (page, anchor)
