"""Checks a command line from the manual against this version."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])


def problem_of(command: object, words: list[str]) -> str:
    """Describe an unknown command or option, or return an empty string."""
    commands = getattr(command, "commands", {})
    if words and words[0] in commands:
        return problem_of(commands[words[0]], words[1:])
    if commands and words and not words[0].startswith("-"):
        return f"no command {words[0]}"
    options = getattr(command, "params", [])
    known = {name for each in options for name in (*each.opts, *each.secondary_opts)}
    given = {word.partition("=")[0] for word in words if word.startswith("-")}
    return f"no option {', '.join(sorted(given - known))}" if given - known else ""
