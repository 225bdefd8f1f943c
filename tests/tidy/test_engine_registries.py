"""Only the registries map an engine to its code, and everything that they name exists."""

import ast
import re
from dataclasses import fields
from pathlib import Path
from pkgutil import resolve_name

import pytest

from primacy.config import ENGINE_KEYS
from primacy.sharding.engines import DIALECTS

PACKAGE = Path(__file__).parents[2] / "src/primacy"
ENGINE_KEY = re.compile("|".join(f'"{name}":' for name in ENGINE_KEYS))
MAY_HAVE_TABLES = (
    "config/engines.py",
    "sharding/engines.py",
    "engines/mariadb/",  # It also serves MySQL, and lists how the two servers differ.
    "integrations/replicas/positions.py",  # Applications import it, and it lies below `config`.
    "integrations/replicas/equivalence.py",  # Likewise.
    "sim/",  # It has models of two engines, and none of their code.
)


def is_engine_table(node: ast.AST) -> bool:
    """Whether the node is a dictionary in which several keys are engine names."""
    keys = node.keys if isinstance(node, ast.Dict) else []
    return sum(isinstance(key, ast.Constant) and key.value in ENGINE_KEYS for key in keys) > 1


def test_only_registries_have_tables_of_engines() -> None:
    found = [
        name
        for path in PACKAGE.rglob("*.py")
        if not (name := str(path.relative_to(PACKAGE))).startswith(MAY_HAVE_TABLES)
        and ENGINE_KEY.search(text := path.read_text())  # Parsing every file would be slow.
        and any(map(is_engine_table, ast.walk(ast.parse(text))))
    ]
    assert not found, "Add a field to config/engines.py or sharding/engines.py instead."


@pytest.mark.parametrize("engine", ENGINE_KEYS)
def test_registries_name_code_that_exists(engine: str) -> None:
    entries = (ENGINE_KEYS[engine], DIALECTS[engine])
    values = [getattr(entry, field.name) for entry in entries for field in fields(entry)]
    names = [value for value in values if isinstance(value, str) and value.startswith("primacy.")]
    assert names
    for name in names:
        resolve_name(name)
