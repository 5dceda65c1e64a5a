"""The values and the job spec of each member of a sweep. PURE.

Invariant: they follow from the sweep's spec and the member's number alone. So members that have not
started need no record.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from functools import lru_cache
from itertools import pairwise
from random import Random

from keepstep.common.validation.env_expansion import escape_dollars
from keepstep.launcher.command.command_line import SHELL, split_command
from orchestrator.core.spec.experiments import Sweep, SweepParameter, list_choices
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.value_types import MAX_TEXT_BYTES

_REFERENCE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})")
_PLAIN = re.compile(r"[\w.,:/@%+-]+")  # means the same to a shell, quoted or not


def member_values(sweep: Sweep, number: int) -> dict[str, str]:
    """Return the variables of the sweep's member ``number``.

    If a parameter is continuous, all are drawn at random. Otherwise the member takes a point of the
    grid, in which the last parameter changes fastest.
    """
    combinations = sweep.combinations
    if combinations is None:
        return {
            name: _draw_value(parameter, Random(f"{sweep.seed} {name} {number}").random())
            for name, parameter in sweep.parameters.items()
        }
    grid_index = number
    if sweep.size != combinations:  # the sweep covers only a random part of the grid
        grid_index = _sample_grid(sweep.seed, combinations, sweep.size)[number]
    # Split the index into one digit per parameter.
    chosen = {}
    for name, parameter in reversed(sweep.parameters.items()):
        options = list_choices(parameter) or ()
        grid_index, index = divmod(grid_index, len(options))
        chosen[name] = str(options[index])
    return dict(reversed(chosen.items()))


def _draw_value(parameter: SweepParameter, quantile: float) -> str:
    """Return a parameter's value for a random ``quantile`` in [0, 1), as text."""
    options = list_choices(parameter)
    if options:
        return str(options[int(quantile * len(options))])
    assert isinstance(parameter, dict)
    ((kind, (low, high)),) = parameter.items()
    value = (
        low + quantile * (high - low)
        if kind == "uniform"
        else math.exp(math.log(low) + quantile * math.log(high / low))
    )
    rounded = float(f"{value:.6g}")
    return repr(min(high, max(low, rounded)))  # rounding must not leave the interval


@lru_cache(maxsize=16)
def _sample_grid(seed: int, combinations: int, count: int) -> list[int]:
    """Return ``count`` different random indexes below ``combinations``.

    We avoid ``Random.sample``, because only ``Random.random`` is guaranteed to give the same
    numbers in every version of Python.
    """
    generator = Random(seed)
    # Each call gives 53 random bits. Join enough of them that the modulo is nearly uniform.
    bits = 53 * (1 + combinations.bit_length() // 32)
    indexes = dict[int, None]()  # an ordered set
    while len(indexes) < count:
        number = sum(int(generator.random() * 2**53) << shift for shift in range(0, bits, 53))
        indexes[number % combinations] = None
    return list(indexes)


def member_spec(spec: JobSpec, number: int) -> JobSpec:
    assert spec.sweep is not None
    return with_values(spec, member_name(spec, str(number)), member_values(spec.sweep, number))


def with_values(spec: JobSpec, name: str, values: dict[str, str]) -> JobSpec:
    """Return the spec of a sweep's member, with ``values`` in its environment and its command.

    The result is not validated.
    """
    # Values are literal in the command, so a dollar sign must not expand in ``env`` either.
    literal = {variable: escape_dollars(value) for variable, value in values.items()}
    changes = {
        "name": name,
        "env": spec.env | literal,
        "command": _fill_command(spec.command, values),
    }
    # ``after`` and ``max_cost`` apply to the sweep as a whole, not to each member.
    return spec.model_copy(update=changes | {"sweep": None, "after": (), "max_cost": None})


def needs_shell(value: str) -> bool:
    """Return whether only a shell can put this value into a command that is one string."""
    return not _PLAIN.fullmatch(value)


def _significant_bytes(value: str) -> int:
    """Return the size of a value, or 0 if it is blank."""
    return len(value.encode()) if value.strip() else 0


def find_extreme_values(
    sweep: Sweep, key: Callable[[str], int] = _significant_bytes
) -> list[dict[str, str]]:
    """Return two sets of a member's variables: each parameter's least value, and its greatest.

    Callers check these two extremes instead of every member. Values are compared by ``key``, by
    default their size, which shows whether a command can get empty or too long.
    """
    # A parameter that is not a tuple of choices is an interval. These two stand for its values.
    short_and_long_number = ("0", str(-1e15))
    least = {}
    greatest = {}
    for name, parameter in sweep.parameters.items():
        values = parameter if isinstance(parameter, tuple) else short_and_long_number
        least[name] = min(values, key=key)
        greatest[name] = max(values, key=key)
    return [least, greatest]


def member_name(spec: JobSpec, suffix: str) -> str:
    """Return NAME-SUFFIX, with the name cut so that the whole has at most 200 characters."""
    return f"{spec.name[: 199 - len(suffix)]}-{suffix}"


def expanded_bytes(command: tuple[str, ...], values: dict[str, str]) -> int:
    """Return the size of a command with these values for $NAME, without building it."""
    sizes = {name: len(value.encode()) for name, value in values.items()}
    total = 0
    for word in command:
        total += len(word.encode()) + 1
        for reference in _REFERENCE.finditer(word):
            name = reference[1] or reference[2]  # from $NAME or ${NAME}
            if name in sizes:
                total += sizes[name] - len(reference[0])
    return total


def _fill_command(command: tuple[str, ...], values: dict[str, str]) -> tuple[str, ...]:
    """Return the command with a member's ``values`` in place of $NAME and ${NAME}.

    A command is either a list of words, or ``SHELL`` followed by one script. A script that needed
    the shell only for these variables becomes a list of words. It can then be forked from a
    launcher that has already imported the framework, and starts faster.
    """

    def fill(text: str, is_script: bool) -> str:
        """In a script, leave a value that a shell would misread for that shell to expand."""

        def substitute(reference: re.Match[str]) -> str:
            value = values.get(reference[1] or reference[2])
            if value is None or (is_script and needs_shell(value)):
                return reference[0]
            return value

        return _REFERENCE.sub(substitute, text)

    # Don't build an oversized command. Validation refuses such a sweep anyway.
    if expanded_bytes(command, values) > MAX_TEXT_BYTES:
        return command
    if command[:-1] != SHELL:  # a list of words, in which the one after -c is a script
        return tuple(
            fill(word, is_script=previous == "-c") for previous, word in pairwise(("", *command))
        )
    # Try to turn the script into words. If that fails, keep the command as it is: the values are
    # also in the member's environment, so the shell expands them.
    script = command[-1]
    try:
        filled = tuple(split_command(fill(script, is_script=True)))
    except ValueError:
        return command
    still_needs_shell = filled[:-1] == SHELL
    # A single quote or an escaped dollar sign can keep a shell from expanding a variable.
    may_be_literal = re.search(r"'|\\\$", script)
    return command if still_needs_shell or may_be_literal else filled
