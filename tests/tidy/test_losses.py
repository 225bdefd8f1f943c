"""Every way to lose a write that the manual lists has a test, which Verification names."""

import re
import subprocess
import sys
from collections.abc import Iterator

from tests.tidy.command_lines import DOCUMENTS, ROOT

LOSSES = "When a write can be lost"
PAGES = [page for page in DOCUMENTS if f"# {LOSSES}\n" in page.read_text()]
VERIFICATION = ROOT / "docs/contributors/verification.md"
GUARANTEES = ROOT / "docs/manual/guarantees.md"
GUARANTEES_WORDS_MAX = 1000
REASONS = ["You asked for it", "The same on a single server", "Unavoidable", "Not yet prevented"]
FUNCTION = re.compile(r"^(?:async )?def (\w+)\(", re.MULTILINE)
LINK = re.compile(r"\[([^\]]*)\]\([^)]*\)")


def lines_under(heading: str, text: str) -> Iterator[list[str]]:
    """Yield the cells of a section's table rows, without links and headers."""
    section = text.partition(f"# {heading}\n")[2].partition("\n## ")[0]
    for body in re.findall(r"^\| Cause \|.*\n.*\n((?:\|.*\n)+)", section, re.MULTILINE):
        for line in LINK.sub(r"\1", body).splitlines():
            yield [cell.strip() for cell in line.split("|")[1:-1]]


def rows_under(heading: str, text: str) -> list[list[str]]:
    """Return those rows without the titles of groups, which have only their first cell."""
    return [cells for cells in lines_under(heading, text) if any(cells[1:])]


def names_by_cause() -> dict[str, list[str]]:
    rows = rows_under("Causes of loss", VERIFICATION.read_text())
    return {cause: re.findall(r"`(\w+)`", names) for cause, names in rows}


def test_verification_has_exactly_the_causes_of_the_manual() -> None:
    causes = {cells[0] for page in PAGES for cells in rows_under(LOSSES, page.read_text())}
    assert len(causes) > 30
    assert causes == names_by_cause().keys()


def test_every_cause_stands_under_the_reason_why_it_remains() -> None:
    for page in PAGES:
        lines = list(lines_under(LOSSES, page.read_text()))
        titles = [cells[0].strip("*") for cells in lines if not any(cells[1:])]
        assert not any(lines[0][1:]), page
        assert titles == [reason for reason in REASONS if reason in titles], page


def test_every_cause_names_tests_that_exist() -> None:
    sources = (path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    defined = {name for source in sources for name in FUNCTION.findall(source)}
    for cause, names in names_by_cause().items():
        assert names, cause
        assert set(names) - defined == set(), cause


def test_guarantees_link_to_every_other_table_of_losses() -> None:
    for page in set(PAGES) - {GUARANTEES}:
        assert f"/{page.name}#when-a-write-can-be-lost)" in GUARANTEES.read_text()
        assert rows_under(LOSSES, page.read_text()), page


def test_guarantees_stay_short() -> None:
    """Details belong in `durability.md`, or on the page of an engine."""
    assert len(GUARANTEES.read_text().split()) <= GUARANTEES_WORDS_MAX


def test_every_cause_is_tested_before_a_release() -> None:
    """Markers can depend on parameters and fixtures, so pytest itself says what it would run."""
    names = {name for names in names_by_cause().values() for name in names}
    files = [
        path
        for path in (ROOT / "tests").rglob("test_*.py")
        if names & set(FUNCTION.findall(path.read_text()))
    ]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "release or not soak"]
    listed = subprocess.check_output([*command, *files], cwd=ROOT, text=True)
    assert names - set(re.findall(r"::(\w+)", listed)) == set()
