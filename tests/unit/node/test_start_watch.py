"""A node finds out, in a new process, whether it could start again."""

import sys
from types import SimpleNamespace

import pytest

from primacy.daemon.start_check import problems
from primacy.node.start_watch import start_problems

FILE = """
cluster = {name = "shop", engine = "sqlite"}
durability.acks = 0
nodes.a.host = "127.0.0.1"
"""


@pytest.fixture
def parts(tmp_path):
    (tmp_path / "primacy.toml").write_text(FILE)
    (tmp_path / "primacy.secret").write_text("ab" * 32)
    (tmp_path / "primacy.secret").chmod(0o600)
    return SimpleNamespace(path=tmp_path / "primacy.toml", node="a")


async def test_broken_python_is_a_problem_that_deploy_repairs(parts, tmp_path, monkeypatch):
    assert await start_problems(parts) == []
    (tmp_path / "pydantic_core.py").write_text("raise ImportError('built for another Python')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    [finding] = await start_problems(parts)
    assert finding.is_problem
    assert finding.message.endswith("is broken: ImportError: built for another Python")
    assert "`primacy deploy`" in finding.remedy

    monkeypatch.setattr(sys, "executable", str(tmp_path / "python3.9"))
    assert "python3.9: No such file" in (await start_problems(parts))[0].message


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[cluster", "primacy.toml"),
        (FILE.replace("sqlite", "postgresql") + 'postgresql.bin_dir = "gone"', "were not found"),
        (FILE.replace("sqlite", "mariadb") + 'mariadb.server = "/gone"', "/gone"),
        (FILE.replace("sqlite", "mysql") + 'mysql.server = "/gone"', "/gone"),
    ],
)
def test_unreadable_configuration_and_missing_programs_are_named(parts, text, expected):
    parts.path.write_text(text)
    assert expected in problems(parts.path, "a")[0]
