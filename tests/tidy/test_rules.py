"""Repository rules that the linters do not check."""

import ast
import re
import tomllib
from collections.abc import Iterator
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "src").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))
BENCHMARKS = sorted((ROOT / "benchmarks").rglob("*.py"))
SCRIPTS = sorted((ROOT / "scripts").rglob("*.py"))
DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])

FUNCTION_LINES_MAX = 60
DOCSTRING = re.compile(r'r?"""[^"\s]')

BANNED = {
    "slave or master as our own words": r"\b(master|slave)s? (node|host|server)s?\b",
    "a place of one machine": r"(?<![\w.])/(work|root|home)/\w",
    "work left for later": r"\b(TODO|FIXME|XXX)\b",
}

MODULE_NAMES_NOT_ALLOWED = {"utils", "helpers", "common"}


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def lines(found: list[str]) -> str:
    return "\n".join(["", *found])


def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def functions(path: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Expressions are most of a tree, and contain no definitions."""
    nodes: list[ast.AST] = [tree_of(path)]
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node
        for part in ("body", "orelse", "finalbody", "handlers", "cases"):
            nodes += getattr(node, part, ())


def test_functions_are_within_line_limit() -> None:
    long = [
        f"{relative(path)}:{node.lineno} {node.name}: {length}"
        for path in SOURCES
        for node in functions(path)
        if (length := body_length(node)) > FUNCTION_LINES_MAX
    ]
    assert not long, lines(long)


def body_length(node: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Count the lines of a function, excluding its signature and docstring."""
    after_docstring = node.body[1:] if ast.get_docstring(node) else node.body
    first = after_docstring[0] if after_docstring else node.body[0]
    return (node.end_lineno or first.lineno) - first.lineno + 1


def test_no_modules_import_each_other_in_a_cycle() -> None:
    graph = grimp.build_graph("primacy", exclude_type_checking_imports=True, cache_dir=None)
    modules = graph.modules - {"primacy"}  # The package imports its functions when they are called.
    imports = {name: graph.find_modules_directly_imported_by(name) for name in modules}
    assert set(TopologicalSorter(imports).static_order()) >= modules


def imported_test_modules(source: str, package: str) -> list[str]:
    """Find imports, and dotted names in strings such as those that `monkeypatch` takes."""
    names = re.findall(r"""["'](tests(?:\.\w+)+)["']""", source)
    # Parsing only the statements that may concern a test module saves most of the time.
    statements = re.findall(r"^ *((?:from [\w.]+ )?import (?:\([^)]*\)|.*))", source, re.M)
    for statement in (each for each in statements if "test_" in each):
        match ast.parse(statement).body[0]:
            case ast.Import(names=aliases):
                names += [each.name for each in aliases]
            case ast.ImportFrom(module=module, names=aliases, level=level):
                origin = resolve_name("." * level + (module or ""), package)
                names += [f"{origin}.{each.name}" for each in aliases]
    modules = (re.match(r"(\w+\.)*?test_\w+", name) for name in names)
    return [each[0] for each in modules if each and is_module(each[0], package)]


def is_module(name: str, package: str) -> bool:
    file = f"{name.replace('.', '/')}.py"
    return (ROOT / file).exists() or (ROOT / package.replace(".", "/") / file).exists()


def test_nothing_imports_a_test_module() -> None:
    found = [
        f"{relative(path)}: {module}"
        for path in [*TESTS, *BENCHMARKS, *SCRIPTS]
        if path != Path(__file__)
        for module in imported_test_modules(
            path.read_text(), ".".join(path.parent.relative_to(ROOT).parts)
        )
    ]
    assert not found, "Move what these share to a support module beside the tests:" + lines(found)


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from tests.tidy.test_rules import ROOT", True),
        ("from tests.tidy import (\n    other,\n    test_rules as rules,\n)", True),
        ("def late():\n    import tests.tidy.test_rules", True),
        ("from .test_rules import ROOT", True),
        ("from ..tidy import test_rules", True),
        ("import test_rules", True),
        ('monkeypatch.setattr("tests.tidy.test_rules.ROOT", None)', True),
        ("from tests.releases import test_rules", False),
    ],
)
def test_each_way_to_import_a_test_module_is_found(source: str, *, is_found: bool) -> None:
    assert bool(imported_test_modules(source, "tests.tidy")) == is_found


def test_every_benchmark_is_described() -> None:
    described = set(
        re.findall(r"^\| `(\w+\.py)`", (ROOT / "benchmarks/README.md").read_text(), re.M)
    )
    assert described == {path.name for path in BENCHMARKS}


def test_every_module_has_docstring() -> None:
    silent = [relative(path) for path in SOURCES if not DOCSTRING.match(path.read_text())]
    assert not silent, lines(silent)


def test_no_module_has_a_catch_all_name() -> None:
    found = [
        relative(path)
        for path in SOURCES
        if MODULE_NAMES_NOT_ALLOWED & {path.stem, *path.relative_to(ROOT).parts}
    ]
    assert not found, lines(found)


def test_every_test_on_the_verification_page_exists() -> None:
    named = re.findall(
        r"`(tests/[\w/.]+)", (ROOT / "docs/contributors/verification.md").read_text()
    )
    assert named
    assert [path for path in named if not (ROOT / path).exists()] == []


SOAK_DECORATORS = {"soak", "pytest.mark.soak", "pytest.mark.release"}


def is_in_ci(path: Path) -> bool:
    return any(
        not SOAK_DECORATORS & set(map(ast.unparse, node.decorator_list))
        for file in ([path] if path.is_file() else path.rglob("test_*.py"))
        if not re.search(r"\.(soak|release)\b", marks_of(file))
        for node in functions(file)
        if node.name.startswith("test_")
    )


def marks_of(file: Path) -> str:
    statements = map(ast.unparse, ast.parse(file.read_text()).body)
    return next((each for each in statements if each.startswith("pytestmark = ")), "")


def test_verification_page_marks_the_tests_that_run_only_in_soak() -> None:
    text = (ROOT / "docs/contributors/verification.md").read_text()
    named = re.findall(r"`(tests/[\w/.]+)`( \(soak\))?", text)
    assert [path for path, mark in named if bool(mark) == is_in_ci(ROOT / path)] == []


def test_every_guarantee_has_a_test_in_ci() -> None:
    text = (ROOT / "docs/contributors/verification.md").read_text()
    rows = text.partition("| --- | --- |\n")[2].partition("\n\n")[0].splitlines()
    untested = [
        row
        for row in rows
        if not any(is_in_ci(ROOT / each) for each in re.findall(r"`(tests/[\w/.]+)", row))
    ]
    assert len(rows) > 40
    assert not untested, lines(untested)


def test_document_links_resolve() -> None:
    broken = [
        f"{relative(path)}: {target}"
        for path in DOCUMENTS
        for target in re.findall(r"\]\(([^)#:\s]+)(?:#[^)]*)?\)", path.read_text())
        if not (path.parent / target).exists()
    ]
    assert not broken, lines(broken)


def test_every_golden_file_is_read_by_a_test() -> None:
    unread = []
    for golden in sorted((ROOT / "tests").rglob("testdata/**/*")):
        if golden.is_dir():
            continue
        folder = next(each for each in golden.parents if each.name == "testdata").parent
        readers = "".join(path.read_text() for path in folder.glob("*.py"))
        if "testdata" not in readers or (
            golden.parent.name not in readers and golden.stem not in readers
        ):
            unread.append(relative(golden))
    assert not unread, lines(unread)


def test_every_error_is_raised_somewhere_and_tested() -> None:
    tree = ast.parse((ROOT / "src/primacy/errors.py").read_text())
    names = [node.name for node in tree.body if isinstance(node, ast.ClassDef)]
    sources = "".join(path.read_text() for path in SOURCES)
    tests = "".join(path.read_text() for path in TESTS if path != Path(__file__))
    names.remove("PrimacyError")  # The base class is never raised directly.
    unraised = [name for name in names if not re.search(rf"\b{name}\(", sources)]
    untested = [name for name in names if not re.search(rf"\b{name}\b", tests)]
    assert (unraised, untested) == ([], [])


def test_every_event_is_documented() -> None:
    """Event names are an interface that operators search and alert on."""
    reference = (ROOT / "docs/reference/events.md").read_text()
    pattern = re.compile(r'(?:Event|_tell|_emit|_event)\(\s*"([a-z]+(?:-[a-z]+)*)"')
    names = {
        name
        for path in SOURCES
        if "sim" not in path.parts
        for name in pattern.findall(path.read_text())
    }
    assert names
    missing = sorted(name for name in names if f"`{name}`" not in reference)
    assert not missing, lines(missing)


@pytest.mark.parametrize("pattern", BANNED.values(), ids=BANNED)
def test_banned_phrases_do_not_appear(pattern: str) -> None:
    found = [
        f"{relative(path)}: {match.group()}"
        for path in [*SOURCES, *TESTS, *BENCHMARKS, *DOCUMENTS]
        if path != Path(__file__)
        for match in re.finditer(pattern, path.read_text())
    ]
    assert not found, lines(found)


def test_lint_suppressions_give_a_reason() -> None:
    pattern = re.compile(r"#\s*(noqa|type: ignore)(?:\[[^\]]*\]|:\s*[A-Z0-9, ]+)?(.*)$")
    bare = [
        f"{relative(path)}:{number}"
        for path in [*SOURCES, *TESTS]
        if path != Path(__file__)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if (match := pattern.search(line)) and len(match.group(2).strip(" -#")) < 3
    ]
    assert not bare, lines(bare)


def test_the_lock_file_pins_every_dependency_with_hashes() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lock = (ROOT / "requirements.lock").read_text()
    wanted = [
        *project["project"]["dependencies"],
        *project["project"]["optional-dependencies"]["mariadb"],
        *project["dependency-groups"]["dev"],
    ]
    names = [re.split(r"[^A-Za-z0-9-]", each)[0].lower() for each in wanted]
    missing = [name for name in names if not re.search(rf"^{name}==", lock, re.MULTILINE)]
    assert not missing, lines(missing)
    pins = re.findall(r"^[a-z][^\n]*==[^\n]*\\\n\s+--hash=sha256:", lock, re.MULTILINE)
    assert len(pins) == len(re.findall(r"^[a-z][^\n]*==", lock, re.MULTILINE))
    assert "index-url" not in lock.replace("--no-emit-index-url", "")


def test_postgresql_connections_are_opened_only_where_their_settings_are_pinned() -> None:
    """A superuser's connection with a database's own `search_path` would run its owner's code."""
    opening = re.compile(r"\bpsycopg\.(\w*Connection\.)?connect\(|\bis_for_shared=")
    assert {relative(path) for path in SOURCES if opening.search(path.read_text())} == {
        f"src/primacy/{name}.py"
        for name in (
            *("engines/postgresql/connection", "engines/postgresql/driver"),
            "operations/adoption/postgresql",  # The source may be too old for the usual options.
            "operations/importing/servers",  # The same.
            "local/engines/postgresql",  # For tests, and for setting up a local cluster.
            *("health/drill/connections", "demo/postgresql_client"),  # As the application.
            "sharding/sessions/postgresql",  # As the application.
        )
    }
