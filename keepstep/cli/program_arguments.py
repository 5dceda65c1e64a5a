"""Lets `run` and `exec` take a program with its own options, even without `--`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from typer.core import TyperCommand, TyperOption

from keepstep.cli.commands import show
from keepstep.client.errors import BadInput


class ProgramCommand(TyperCommand):
    """A command whose last argument is a program with its arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        options = [param for param in self.params if isinstance(param, TyperOption)]
        takes_value = {name: not option.is_flag for option in options for name in option.opts}
        takes_value["--help"] = False  # but not -h, because of `df -h`
        leading_arguments = len(self.params) - len(options) - 1
        words, taken = insert_separator(args, takes_value, leading_arguments)
        if taken:
            show.remark(f"warning: KeepStep takes {', '.join(taken)} for itself. To pass options to your program, put `--` before it")
        return super().parse_args(ctx, words)


def insert_separator(words: list[str], takes_value: Mapping[str, bool], leading_arguments: int) -> tuple[list[str], list[str]]:
    """Return ``words`` with `--` before the program if it has options, and the options that we take although they follow it.

    ``takes_value``: our options by name. ``leading_arguments``: how many come before the program, such as JOB.
    Raises BadInput if our options are mixed with the program's words, because a script may have its own `--gpus` or `-d`.
    """
    argument_positions: list[int] = []
    later_options: list[str] = []
    has_later_argument = False
    remaining = enumerate(words)
    for position, word in remaining:
        if word == "--":
            break
        if word == "-" or not word.startswith("-"):
            argument_positions.append(position)
            has_later_argument = bool(later_options)
        elif len(argument_positions) > leading_arguments:
            later_options.append(word.partition("=")[0])
        if takes_value.get(word):
            next(remaining, None)
    ours = [name for name in later_options if name in takes_value]
    if ours == later_options and not has_later_argument:
        return words, ours
    start = argument_positions[leading_arguments]
    if ours:
        raise BadInput(f"{ours[0]}: could be for KeepStep or for your program. Put KeepStep's options first, then `-- {words[start]} ...`")
    return [*words[:start], "--", *words[start:]], []
