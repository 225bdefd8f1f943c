"""Alerts, their runbooks and their metrics are consistent with each other."""

import re
from pathlib import Path
from typing import Any  # YAML.

import yaml  # type: ignore[import-untyped]  # It has no types, and is here for this file alone.

DOCS = Path(__file__).parents[2] / "docs"
RUNBOOKS = DOCS / "manual/troubleshooting.md"
OF_PROMETHEUS = {"up"}


def rules() -> dict[str, dict[str, Any]]:
    text = (DOCS / "alarms.yml").read_text()
    tree: dict[str, Any] = yaml.safe_load(text)
    found = [rule for group in tree["groups"] for rule in group["rules"]]
    assert len({rule["alert"] for rule in found}) == len(found)
    return {rule["alert"]: rule for rule in found}


def documented() -> set[str]:
    """Return the metric names that a query may use, including each summary's count and sum."""
    text = (DOCS / "reference/metrics.md").read_text()
    names = set(re.findall(r"^\| `(primacy_[a-z_]+)`", text, re.MULTILINE))
    summaries = re.findall(r"^\| `(primacy_[a-z_]+)` \|[^|]*\| summary", text, re.MULTILINE)
    return names | {f"{name}_{end}" for name in summaries for end in ("count", "sum")}


def test_alerts_and_runbooks_match() -> None:
    sections = re.findall(r"^#+ (Primacy\w+)\n\n[^#\s]", RUNBOOKS.read_text(), re.MULTILINE)
    assert sorted(sections) == sorted(rules())
    for name, rule in rules().items():
        assert rule["annotations"]["runbook"] == f"docs/manual/troubleshooting.md#{name.lower()}"
        assert rule["annotations"]["summary"]
        assert rule["labels"]["severity"] in ("info", "warning", "critical")


def test_every_metric_that_a_rule_names_exists() -> None:
    known = documented() | OF_PROMETHEUS
    for name, rule in rules().items():
        asked = set(re.findall(r"\b(primacy_[a-z_]+|up)\b", re.sub(r'"[^"]*"', "", rule["expr"])))
        assert asked, name
        assert asked <= known, (name, asked - known)


def test_every_metric_in_a_runbook_exists() -> None:
    assert set(re.findall(r"`(primacy_[a-z_]+)`", RUNBOOKS.read_text())) <= documented()
