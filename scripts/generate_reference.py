"""Writes the references of commands, keys, Python names and interventions from the code.

It also writes the manual's table of the values in a new cluster.

With `--check`, writes nothing and exits with status 1 if a page is out of date.
"""

import ast
import importlib
import inspect
import itertools
import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_origin

import typer
from pydantic import BaseModel

import primacy
from primacy.cli.main import application
from primacy.codes import ReasonCode
from primacy.config import Config
from primacy.driver import Connection, Cursor
from primacy.interventions import SECTIONS, Row

REFERENCE = Path(__file__).parents[1] / "docs/reference"
NOTICE = "<!-- Generated from the code by `make docs`. Do not edit. -->"
ARGUMENTS = re.compile(r"^Args:\n((?: {4}.*\n?)+)", re.MULTILINE)
PARAMETERS_HEADER = "\n| Parameter | Default | Description |\n| --- | --- | --- |"
COMMON_OPTION_USES_MIN = 10
"""An option that this many commands share is described only once."""
PUBLIC_MODULES = [
    "primacy",
    "primacy.driver",
    "primacy.driver.aio",
    "primacy.local.cluster",
    "primacy.coordination.client",
    "primacy.sharding.client.connection",
    "primacy.recipes",
    "primacy.errors",
]
BLOCKING_CLASSES = {"AsyncConnection": Connection, "AsyncCursor": Cursor}
INTERVENTIONS = """
This page lists what a cluster does without being asked. A name in the first column is a stable
code. `primacy why --json` and the events show it as `code`, and `primacy history --json` and
[notifications](notifications.md) as `cause_code`. A name marked as an event or an action has no
code, and appears in the [log](events.md). Later releases may add codes.

- **A pause** lasts from `primacy pause` until `primacy resume`.
- **Back-off** begins after `cluster.failovers_before_back_off` failovers in five minutes, because
  every node may have the same problem. It also delays each election, by 5 to 60 s.
- **Futile copies** are two or more in a row after which the replica did not stay healthy. The next
  one waits 30 s, and the wait doubles up to six hours.
- **Sent** says whether a notification reports each occurrence. The end of an epoch is reported once
  a primary accepts writes again. Any problem that lasts a minute is sent too.

A delay does not include a [stall that all disks
share](../contributors/protocols/partial-failures.md#a-stall-that-the-disks-share).
"""


def row(*cells: str) -> str:
    return "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"


def commands(command: Any, path: str) -> Iterator[tuple[str, Any]]:
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from commands(child, f"{path} {name}")


def parameter_rows(command: Any) -> dict[str, str]:
    """Map the table row of each visible parameter to the parameter's first name."""
    rows = {}
    for parameter in command.params:
        if getattr(parameter, "hidden", False):
            continue
        names = [name if name.startswith("-") else name.upper() for name in parameter.opts]
        default = f"`{parameter.default}`" if parameter.default else ""
        default = "required" if parameter.required else default
        rows[row(f"`{', '.join(names)}`", default, parameter.help or "")] = names[0]
    return rows


def command_lines(root: Any, program: str) -> Iterator[str]:
    listed = dict(commands(root, program))
    uses = Counter(line for command in listed.values() for line in parameter_rows(command))
    common = [line for line, count in uses.most_common() if count >= COMMON_OPTION_USES_MIN]
    yield "\n## Common options\n\nEach command names those of these options that it takes."
    yield from (PARAMETERS_HEADER, *common)
    yield (
        "\nMost options take one value. A setting such as"
        " `--timeout` keeps the last one given. An option that names what the command acts on,"
        " such as `--node` or `--table`, refuses a second value."
    )
    for path, command in listed.items():
        yield f"\n{'###' if path.count(' ') > 1 else '##'} {path}\n"
        yield inspect.cleandoc(command.help or "").replace("\b", "")
        rows = parameter_rows(command)
        if own := [line for line in rows if line not in common]:
            yield from (PARAMETERS_HEADER, *own)
        if names := [f"`{name}`" for line, name in rows.items() if line in common]:
            yield f"\n[Common options](#common-options): {', '.join(names)}."


def field_docstrings(model: type[BaseModel]) -> dict[str, str]:
    """Return the description of each field of the model and its bases."""
    bases = reversed(model.__mro__[: model.__mro__.index(BaseModel)])
    return {name: text for base in bases for name, text in attribute_docstrings(base).items()}


def allowed_values(schema: dict[str, Any]) -> str:
    if "anyOf" in schema:
        options = [each for each in schema["anyOf"] if each.get("type") != "null"]
        return ", ".join(map(allowed_values, options))
    if "enum" in schema:
        return ", ".join(f"`{each}`" for each in schema["enum"] if each)
    if "maximum" in schema:
        lowest = f"{schema['minimum']} to" if "minimum" in schema else "up to"
        return f"{lowest} {schema['maximum']}"
    if "minimum" in schema:
        return f"{schema['minimum']} or more"
    return schema.get("type", "object").replace("object", "table")


def section_lines(parent: type[BaseModel], prefix: str = "") -> Iterator[str]:
    for name, section in parent.model_fields.items():
        for model in (section.annotation, *get_args(section.annotation)):
            if not isinstance(model, type(BaseModel)):
                continue
            title = prefix + name + (".NAME" if get_origin(section.annotation) is dict else "")
            yield f"\n## `[{title}]`\n\n{inspect.getdoc(model)}\n"
            yield "| Key | Values | Default | Description |\n| --- | --- | --- | --- |"
            texts, schema = field_docstrings(model), model.model_json_schema()
            for key, field in schema["properties"].items():
                if key not in texts:
                    sys.exit(f"The configuration key {title}.{key} has no docstring.")
                value = field.get("default")
                default = "" if value in (None, "", [], {}) else f"`{json.dumps(value)}`"
                if key in schema.get("required", ()):
                    default = "required"
                yield row(f"`{key}`", allowed_values(field), default, texts[key])
            yield from section_lines(model, f"{title}.")


def signature(name: str, function: Any) -> str:
    """Return the signature as it is written in the source, without `self`."""
    source = "if True:\n " + inspect.getsource(function).replace("\n", "\n ")
    node = ast.parse(source).body[0].body[0]
    arguments = re.sub(r"^self(, )?", "", ast.unparse(node.args))
    prefix = "await " if inspect.iscoroutinefunction(function) else ""
    return f"{prefix}{name}({arguments}) -> {ast.unparse(node.returns)}"


def attribute_docstrings(owner: type) -> dict[str, str]:
    """Return the string that follows each public attribute, in the class or in its methods."""
    found = {}
    for node in ast.walk(ast.parse(inspect.getsource(owner))):
        body = node.body if isinstance(node, ast.ClassDef | ast.FunctionDef) else []
        for pair in itertools.pairwise(body):
            match pair:
                case ast.AnnAssign(target) | ast.Assign([target]), ast.Expr(ast.Constant(text)):
                    found[ast.unparse(target).removeprefix("self.")] = text
    return {name: text for name, text in found.items() if not name.startswith("_")}


def argument_list(section: re.Match[str]) -> str:
    """Turn a docstring's section `Args` into a list, which Markdown would run together."""
    return re.sub(r"^ {4}(\S+):", r"- `\1`", section[1], flags=re.MULTILINE).replace(" " * 8, "  ")


def object_lines(name: str, value: Any) -> Iterator[str]:
    yield f"\n### {name}\n"
    if inspect.isfunction(value):
        yield f"```python\n{signature(name, value)}\n```\n"
    yield ARGUMENTS.sub(argument_list, inspect.cleandoc(value.__doc__ or "")) + "\n"
    if not inspect.isclass(value) or issubclass(value, Exception):
        return
    for attribute, member in inspect.getmembers(value):
        if attribute.startswith("_"):
            continue
        text = " ".join((inspect.getdoc(member) or "").split())
        if inspect.isfunction(member) and member.__module__.startswith("primacy"):
            yield f"- `{signature(attribute, member)}` {text}".rstrip()
        elif isinstance(member, property):
            yield f"- `{attribute}` {text}".rstrip()
    for attribute, text in attribute_docstrings(value).items():
        yield f"- `{attribute}` {' '.join(text.split())}"


def without_repeats(lines: list[str], blocking: type) -> Iterator[str]:
    """Only name the members of an asyncio class that its blocking class describes identically."""
    described = set(object_lines(blocking.__name__, blocking))
    repeats = [line for line in lines if line.startswith("- ") and line in described]
    yield from (line for line in lines if line not in repeats)
    names = ", ".join(f"`{re.split(r'[`(]', line)[1]}`" for line in repeats)
    title = blocking.__name__
    yield f"\nThese members are as in [`{title}`](#{title.lower()}): {names}."


def is_described_in(module: Any, name: str) -> bool:
    """Whether the name is a function or class whose home among the public modules is this one."""
    value = getattr(module, name)
    home = str(getattr(value, "__module__", ""))
    if not callable(value) or name.startswith("_") or not home.startswith("primacy"):
        return False
    if module is primacy:
        return getattr(primacy.driver, name, None) is not value
    return hasattr(module, "__all__") or home.startswith(module.__name__)


def python_lines() -> Iterator[str]:
    yield "Modules that this manual does not name are private, and may change in any release."
    seen = []
    for module in map(importlib.import_module, PUBLIC_MODULES):
        yield f"\n## `{module.__name__}`\n\n{inspect.getdoc(module)}"
        others = []
        for name in getattr(module, "__all__", sorted(vars(module))):
            value = getattr(module, name)
            if is_described_in(module, name) and value not in seen:
                seen.append(value)
                lines = list(object_lines(name, value))
                if not "".join(lines[1:]).strip():
                    # Its section would be only a heading.
                    others.append(f"`{name}`")
                elif name in BLOCKING_CLASSES:
                    yield from without_repeats(lines, BLOCKING_CLASSES[name])
                else:
                    yield from lines
            elif name in getattr(module, "__all__", ()):
                others.append(f"`{name}`")
        if others:
            yield f"\n`{module.__name__}` also exports {', '.join(others)}."


def intervention_cells(entry: Row) -> dict[str, str]:
    name = f"`{entry.name}`" if entry.name else "-"
    if entry.name and not isinstance(entry.name, ReasonCode):
        name += " (action)" if entry.name[0].isupper() else " (event)"
    places = (place.split(":") for place in entry.decided_by.split())
    return {
        "Code": name,
        "Evidence": entry.evidence,
        "Delay": entry.delay,
        "Effect": entry.effect,
        "Suspended by": entry.suspended_by,
        "Sent": "Yes" if entry.is_sent else "No",
        "Decided in": ", ".join(
            dict.fromkeys(
                f"`{module.rpartition('.')[2]}.{function}`" for module, function in places
            )
        ),
    }


def intervention_lines() -> Iterator[str]:
    yield INTERVENTIONS
    for section in SECTIONS:
        yield f"\n## {section.title}\n\n{section.introduction}\n"
        entries = [intervention_cells(entry) for entry in section.rows]
        columns = [name for name in entries[0] if any(cells[name] for cells in entries)]
        yield row(*columns)
        yield row(*["---"] * len(columns))
        yield from (row(*(cells[name] for name in columns)) for cells in entries)


def write_or_check(path: Path, text: str) -> None:
    if "--check" not in sys.argv:
        path.write_text(text)
    elif path.read_text() != text:
        sys.exit(f"{path} is out of date. Run `make docs`.")


def main() -> None:
    pages = {
        "commands": ("Commands", command_lines(typer.main.get_command(application()), "primacy")),
        "configuration": ("Configuration keys", section_lines(Config)),
        "python": ("Python API", python_lines()),
        "interventions": ("What primacy does by itself", intervention_lines()),
    }
    for name, (title, lines) in pages.items():
        path = REFERENCE / f"{name}.md"
        text = re.sub(r"\n{3,}", "\n\n", "\n".join([f"# {title}\n", NOTICE, *lines])).strip() + "\n"
        write_or_check(path, text)


if __name__ == "__main__":
    main()
