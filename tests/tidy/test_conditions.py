"""A condition is written with `if`, and not as a multiplication by a boolean."""

import ast
import re
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src"
BOOLEAN_NAME = re.compile(r"_?(is|are|was|has|can|may)_\w+|bool|any|all|(starts|ends)with")


def looks_boolean(node):
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp(values=values):
            return looks_boolean(values[-1])
        case ast.Call(func=function):
            return looks_boolean(function)
        case ast.Name(name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(name)):
            return BOOLEAN_NAME.fullmatch(str(name)) is not None
    return False


def offending_lines(text):
    if " * " not in text:
        return []
    return [
        node.lineno
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult)
        if looks_boolean(node.left) or looks_boolean(node.right)
    ]


def test_nothing_is_multiplied_by_a_boolean():
    places = [
        f"{path.relative_to(SOURCE)}:{line}"
        for path in SOURCE.rglob("*.py")
        for line in offending_lines(path.read_text())
    ]
    assert not places, "\n".join(["Write `x if condition else y`:", *places])


@pytest.mark.parametrize("factor", ["(n > 1)", "bool(n)", "job.can_cancel", "row['is_full']"])
def test_booleans_are_told_from_counts(factor):
    assert offending_lines(f"'s' * (count or 1)\n's' * {factor}") == [2]
