"""The introductions of the largest engine packages name each of their modules."""

import ast
import re
from pathlib import Path

import pytest

ENGINES = Path(__file__).parents[2] / "src/primacy/engines"


def introduction(package):
    return ast.get_docstring(ast.parse((ENGINES / package / "__init__.py").read_text()))


def modules(package):
    """Return the names of the modules, and those of the subpackages with a slash."""
    files = {path.stem for path in (ENGINES / package).glob("*.py")} - {"__init__"}
    return files | {f"{path.parent.name}/" for path in (ENGINES / package).glob("*/__init__.py")}


@pytest.mark.parametrize("package", ["mariadb", "postgresql"])
def test_the_map_lists_every_module_once_and_nothing_else(package):
    _, *subjects = re.sub(r"\(.*?\)", "", introduction(package)).split("\n- ")
    listed = [name for each in subjects for name in re.findall(r"[\w/]+", each.partition(":")[2])]
    assert sorted(listed) == sorted(modules(package))


def test_every_module_of_the_recovery_is_among_its_steps():
    named = set(re.findall(r"`(\w+)`", introduction("mariadb/recovery")))
    assert modules("mariadb/recovery") - named == set()
