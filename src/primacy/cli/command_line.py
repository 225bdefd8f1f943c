"""Tells primacy's options from those of a command that it runs for the user."""

from typing import Any

from typer.core import TyperArgument, TyperCommand, TyperOption

from primacy.cli.format import printable
from primacy.errors import Rejected


class RunsCommand(TyperCommand):
    """Refuses a line on which the command, without `--` before it, is followed by an option.

    The parser would take `-n` of `cp -n` for primacy's, and would drop the command's own `--`.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # Any: typer's class is private.
        program, *arguments = self._unseparated_command(args) or [""]
        for word in filter(_is_option, arguments):
            raise Rejected(
                printable(f"{word[:40]} could be an option of primacy or of {program[:40]}"),
                hint="Put primacy's options first, then --, then the command.",
            )
        return super().parse_args(ctx, args)

    def _unseparated_command(self, args: list[str]) -> list[str]:
        """The words from the command's first on, unless `--` precedes them."""
        valued = {
            name
            for each in self.params
            if isinstance(each, TyperOption) and not each.is_flag
            for name in each.opts
        }
        names_left = self._count_names(args)
        is_value = False
        for index, word in enumerate(args):
            if is_value:
                is_value = False
            elif word == "--":
                break
            # Users of flock(1) know this option for a time limit.
            elif word[:2] == "-w" and self.name == "lock":
                raise Rejected("there is no option -w", hint="Write --timeout SECONDS.")
            elif _is_option(word):
                is_value = _value_follows(word, valued)
            elif names_left:
                names_left -= 1
            else:
                return args[index:]
        return []

    def _count_names(self, args: list[str]) -> int:
        """The number of arguments before the command."""
        if self.name == "elect":
            own = args[: args.index("--")] if "--" in args else args
            return 0 if any(each.partition("=")[0] == "--algorithm" for each in own) else 1
        return sum(isinstance(each, TyperArgument) for each in self.params) - 1


def _is_option(word: str) -> bool:
    return word.startswith("-") and word != "-"


def _value_follows(option: str, valued: set[str]) -> bool:
    if option.startswith("--"):
        return option in valued
    # In a cluster such as -nE, the first option that takes a value takes the rest of the word.
    takes_value = [f"-{letter}" in valued for letter in option[1:]]
    return takes_value[-1] and not any(takes_value[:-1])
