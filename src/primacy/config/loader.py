"""Parse a configuration file into a `Config` and translate validation errors for users."""

import difflib
import os
import re
import tomllib
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from primacy.config.base import Section
from primacy.config.hosts import host_problems, normalize_hosts
from primacy.config.node import Node
from primacy.config.problems import ConfigRejected, ConfigUnreadable, Problem
from primacy.config.rules import cross_problems
from primacy.config.secret import secret_problems
from primacy.config.sections import (
    Config,
)
from primacy.errors import NotFound, Rejected
from primacy.textfile import read_text

CONFIG_NAME = "primacy.toml"
LOGINS_NAME = "primacy.ssh"
"""The file in which `primacy deploy` notes how it has reached the hosts."""
FIRST_MEMBER = "default"
"""In a directory with several local clusters, a link to the one that commands use."""
LOCAL_DIRECTORY = ".primacy"
CONFIG_VARIABLE = "PRIMACY_CONFIG"
KEY_PARTS_MAX = 32
# Matches a line that begins with a key or table name like `a."b".c`, with too many dotted parts.
_LONG_KEY = re.compile(
    rf"""[\s\[]*+(?:(?:[\w-]++|"[^"]*+"|'[^']*+')\s*+\.\s*+){{{KEY_PARTS_MAX}}}"""
)
CONFIG_BYTES_MAX = 1 << 20

HOST_DIRECTORY = Path("/etc/primacy")
"""Where a deployed node has its bundle."""


def path_of(given: Path | None, *, or_local: bool = True) -> Path:
    """Return the given path, else $PRIMACY_CONFIG, else the first default that exists.

    The defaults are ./primacy.toml, that of `primacy up`, and that of a deployed node. A directory
    stands for the configuration file in it.
    """
    here = Path(CONFIG_NAME)
    local = _file_in(Path(LOCAL_DIRECTORY))
    defaults = (here, local, HOST_DIRECTORY / CONFIG_NAME) if or_local else ()
    default = next(filter(os.path.exists, defaults), here)
    path = given or Path(os.environ.get(CONFIG_VARIABLE, default))
    return _file_in(path) if os.path.isdir(path) else path  # noqa: PTH112 - never raises.


def _file_in(directory: Path) -> Path:
    """Return the directory's own configuration file, or else that of its default cluster."""
    own_file, default_file = directory / CONFIG_NAME, directory / FIRST_MEMBER / CONFIG_NAME
    return next(filter(os.path.exists, (own_file, Path(os.path.realpath(default_file)))), own_file)


def read_config_text(path: Path, *, bytes_max: int = CONFIG_BYTES_MAX) -> str:
    """Read a configuration file without parsing it. Raises `ConfigRejected`."""
    try:
        return read_text(path, bytes_max=bytes_max)
    except Rejected as error:
        create = "Create a cluster with `primacy up` or `primacy init`, or give --config."
        hint = create if isinstance(error, NotFound) else error.hint
        raise ConfigUnreadable(error.what, hint=hint) from error


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML, or raise `ValueError` or `RecursionError`.

    A key with very many dotted parts is refused first, since it takes the parser quadratic memory.
    """
    for number, line in enumerate(text.split("\n"), 1):
        if _LONG_KEY.match(line):
            raise ValueError(f"the key in line {number} has more than {KEY_PARTS_MAX} parts")
    return tomllib.loads(text)


def syntax_problem(text: str, error: Exception) -> Problem:
    """Describe a TOML error. Curly quotes and no-break spaces are named, being hard to see."""
    rule = f"not TOML: {error}"
    if place := re.search(r"at line (?P<line>\d+), column (?P<column>\d+)\)$", rule):
        line = text.split("\n")[int(place["line"]) - 1]
        char = line[int(place["column"]) - 1 :][:1]
        if line.lstrip().startswith(("```", "~~~")):
            rule += ". Remove this line, which is the fence of a Markdown code block"
        elif not char.isascii():
            rule += f". Replace the character U+{ord(char):04X} {unicodedata.name(char, '')}"
    return Problem("file", "", rule)


def load(path: Path) -> Config:
    """Read and validate the file, including the permissions of its secret file."""
    text = read_config_text(path)
    try:
        tree = parse_toml(text)
    except (ValueError, RecursionError) as error:
        raise ConfigRejected(str(path), (syntax_problem(text, error),)) from error
    config, problems = parse(tree, path.absolute().parent)
    if config is not None:
        problems += secret_problems(config.secret_path)
    if problems or config is None:
        raise ConfigRejected(str(path), tuple(problems))
    return config


def parse(tree: dict[str, object], directory: Path) -> tuple[Config | None, list[Problem]]:
    """Return the configuration and all its errors.

    Invalid keys are left out so that the rules between the other keys can still be checked. The
    configuration is None if too little remains.
    """
    tree = normalize_hosts(tree)
    problems = list(host_problems(tree))
    bad_hosts = {each.key for each in problems}
    if "directory" in tree:
        problems.append(Problem("directory", repr(tree["directory"]), "unknown key"))
    valid_part: dict[str, object] = {**tree, "directory": directory}
    for is_retry in (False, True):
        try:
            config = Config.model_validate(valid_part)
        except ValidationError as error:
            for each in error.errors():
                problem = _problem(each["loc"], each["type"], each["msg"], each["input"])
                if is_retry and each["type"] == "too_short":
                    continue  # Only because the invalid nodes were left out.
                if all(problem.key != known.key for known in problems):
                    problems.append(problem)
            valid_part = _without_invalid_keys(valid_part, [each["loc"] for each in error.errors()])
        else:
            invalid = {each.key for each in problems}
            cross = [each for each in cross_problems(config) if each.key not in invalid]
            if bad_hosts:  # Whether a malformed host is loopback cannot be known.
                cross = [each for each in cross if each.key != "cluster.insecure"]
            if any(key.endswith("_port") for key in invalid):  # Their defaults may collide.
                cross = [each for each in cross if not each.key.endswith("_port")]
            return config, problems + cross
    return None, problems


# ---- Translation of pydantic's errors


_NAME_RULES = {
    "sqlite.database": "up to 63 lower-case letters, digits, - or _, starting with a letter",
    "cluster.name": "up to 31 lower-case letters, digits or hyphens, starting with a letter",
}


def _problem(loc: tuple[int | str, ...], kind: str, message: str, value: object) -> Problem:
    """Turn one of pydantic's errors, given by its location, type and message, into a `Problem`."""
    # pydantic adds the names of union branches to the location. No key has these prefixes.
    place = [str(each) for each in loc if not str(each).startswith(("literal[", "constrained-"))]
    if loc[:2] == ("durability", "acks"):
        place = place[:2]
        message = "must be a whole number >= 0, 'quorum' or 'all'"
    elif loc[1:2] == ("settings",) and len(loc) > 2:
        place = place[:3]
        message = "must be a string, a whole number, true or false"
    key = ".".join(place)
    # `acks` may be a word, so advice to remove the quotes is right only for digits.
    is_word = key == "durability.acks" and not str(value).isdigit()
    match kind:
        case "extra_forbidden":
            return Problem(key, _shown(value), f"unknown key{_suggestion(place)}")
        case "missing":
            return Problem(key, "", "is required")
        case "string_pattern_mismatch" | "literal_error" if str(value) != str(value).strip():
            return Problem(key, _shown(value), "has a space: remove it")
        case "int_type" | "float_type" | "bool_type" if isinstance(value, str) and not is_word:
            wanted = "true or false" if kind == "bool_type" else "a number"
            return Problem(key, _shown(value), f"must be {wanted}, without quotes")
        case "string_pattern_mismatch" if place[-1] in ("site", "preferred_site", "dr_site"):
            return Problem(key, _shown(value), "lower-case letters, digits, hyphens; at most 32")
        case "string_pattern_mismatch" if key in _NAME_RULES:
            return Problem(key, _shown(value), _NAME_RULES[key])
        case _:
            rule = message.replace("Input should", "must")
            return Problem(key, _shown(value), rule)


def _suggestion(place: list[str]) -> str:
    sections: dict[str, type[Section]] = {
        name: field.annotation
        for name, field in Config.model_fields.items()
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section)
    } | {"nodes": Node}
    section = sections.get(place[0]) if len(place) > 1 else None
    known = sorted(section.model_fields if section else sections)
    if place[-1] in ("rpo_s", "rto_s", "objectives"):
        return "; rpo_s and rto_s belong in [durability]"
    similar = difflib.get_close_matches(place[-1], known, n=1)
    return f"; did you mean {similar[0]}?" if similar else f"; known here: {', '.join(known)}"


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _without_invalid_keys(
    tree: Mapping[str, object], places: list[tuple[int | str, ...]]
) -> dict[str, object]:
    """Return the tree without its invalid keys, so that the rest can be validated."""
    remainder = _without(tree, places)
    cluster = remainder.get("cluster")
    nodes = remainder.get("nodes")
    cluster_keys = cluster if isinstance(cluster, dict) else {}
    # These two keys are required, so placeholders stand in for missing or invalid ones.
    remainder["cluster"] = {"name": "unnamed", "engine": "mariadb", **cluster_keys}
    if isinstance(nodes, dict):
        remainder["nodes"] = {
            name: node for name, node in nodes.items() if isinstance(node, dict) and "host" in node
        }
    return remainder


def _without(tree: Mapping[str, object], places: list[tuple[int | str, ...]]) -> dict[str, object]:
    """Return a copy of the tree without the keys at these paths."""
    remainder: dict[str, object] = {}
    for key, value in tree.items():
        paths_below = [place[1:] for place in places if place[0] == key]
        if not paths_below:
            remainder[key] = value
        elif all(paths_below) and isinstance(value, dict):
            remainder[key] = _without(value, paths_below)
    return remainder


def environment() -> dict[str, str]:
    """Return a copy of the environment variables, to pass on to a child process."""
    return dict(os.environ)
