"""Notes about particular releases stand in the upgrade notes, and not in the guides."""

import re
from pathlib import Path

import pytest
from tests.releases import COMMITS

DOCS = Path(__file__).parents[2] / "docs"
VERSIONS = "|".join(map(re.escape, COMMITS))
RELEASE = re.compile(
    rf"(?<![\w.])(?:{VERSIONS})(?!\.?\d)|\b[Rr]eleases?\s+(?:before\s+|up\s+to\s+)?0\.\d+"
)


def test_guides_and_measurements_name_no_release() -> None:
    guides = [
        *DOCS.glob("manual/*.md"),
        *DOCS.glob("topics/*.md"),
        DOCS / "reference/performance.md",
    ]
    assert len(guides) > 20
    named = [
        f"{page.name}: {each}" for page in guides for each in RELEASE.findall(page.read_text())
    ]
    assert not named, "\n".join(["Move these notes to docs/upgrade-notes.md:", *named])


@pytest.mark.parametrize(
    ("text", "is_release"),
    [
        ("since 0.3.0.", True),
        ("from release\n0.3 on", True),
        ("a release before 0.9.0", True),
        ("10.0.1.0/24, 10.1.0.2 and 0.1.0.7", False),
        ("0.2 s with drizzle-kit 0.31", False),
    ],
)
def test_releases_are_told_from_other_numbers(text: str, *, is_release: bool) -> None:
    assert bool(RELEASE.search(text)) == is_release


def test_changelog_links_to_the_steps_from_the_previous_release() -> None:
    changelog = (DOCS.parent / "CHANGELOG.md").read_text()
    notes = (DOCS / "upgrade-notes.md").read_text()
    versions = re.findall(r"^## (\d+\.\d+\.\d+|Unreleased)$", changelog, re.MULTILINE)
    assert len(versions) >= len(COMMITS)
    previous = versions[1]
    assert re.findall(r"^## Upgrading from (.*)$", notes, re.MULTILINE) == [previous]
    assert f"(docs/upgrade-notes.md#upgrading-from-{previous.replace('.', '')})" in changelog
    for version in versions[2:]:
        assert f"\n| {version} |" in notes, f"The notes have no check of data for {version}."


def test_headings_that_the_changelog_names_are_in_the_notes() -> None:
    changelog = (DOCS.parent / "CHANGELOG.md").read_text()
    headings = re.findall(r"^#+ (.*)$", (DOCS / "upgrade-notes.md").read_text(), re.MULTILINE)
    anchors = {each.lower().replace(".", "").replace(" ", "-") for each in headings}
    named = set(re.findall(r"upgrade-notes\.md#([\w-]+)", changelog))
    assert named
    assert named <= anchors
