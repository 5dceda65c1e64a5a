"""The values and the job spec of each member of a sweep. PURE.

Invariant: they follow from the sweep's spec and the member's number alone. So members that have not
started need no record.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from functools import lru_cache
from random import Random

from keepstep.command.command_line import SHELL, split_command
from keepstep.common.validation.env_expansion import escape_dollars
from orchestrator.core.spec.experiments import Sweep, SweepParameter, list_choices
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.value_types import MAX_TEXT_BYTES

_REFERENCE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})")
_PLAIN = re.compile(r"[\w.,:/@%+-]+")  # means the same to a shell, quoted or not


def member_values(sweep: Sweep, number: int) -> dict[str, str]:
    """Return the variables of a member. In a grid, the last parameter changes fastest."""
    combinations = sweep.combinations
    if combinations is None:
        return {
            name: _draw(parameter, Random(f"{sweep.seed} {name} {number}").random())
            for name, parameter in sweep.parameters.items()
        }
    place = (
        number
        if sweep.size == combinations
        else _sample(sweep.seed, combinations, sweep.size)[number]
    )
    chosen = {}
    for name, parameter in reversed(sweep.parameters.items()):
        options = list_choices(parameter) or ()
        place, index = divmod(place, len(options))
        chosen[name] = str(options[index])
    return dict(reversed(chosen.items()))


def _draw(parameter: SweepParameter, dice: float) -> str:
    options = list_choices(parameter)
    if options:
        return str(options[int(dice * len(options))])
    assert isinstance(parameter, dict)
    ((kind, (low, high)),) = parameter.items()
    value = (
        low + dice * (high - low)
        if kind == "uniform"
        else math.exp(math.log(low) + dice * math.log(high / low))
    )
    return repr(min(high, max(low, float(f"{value:.6g}"))))


@lru_cache(maxsize=16)
def _sample(seed: int, combinations: int, count: int) -> list[int]:
    """Return different places in a grid.

    ``random`` is the only method that gives the same numbers in every version of Python.
    """
    dice = Random(seed)
    places = dict[int, None]()
    while len(places) < count:
        bits = 53 * (1 + combinations.bit_length() // 32)
        places[
            sum(int(dice.random() * 2**53) << shift for shift in range(0, bits, 53)) % combinations
        ] = None
    return list(places)


def member_spec(spec: JobSpec, number: int) -> JobSpec:
    assert spec.sweep is not None
    return with_values(spec, member_name(spec, str(number)), member_values(spec.sweep, number))


def with_values(spec: JobSpec, name: str, own: dict[str, str]) -> JobSpec:
    """Return the spec of a member, without checking it."""
    # As in the command.
    literal = {variable: escape_dollars(value) for variable, value in own.items()}
    changes = {"name": name, "env": spec.env | literal, "command": _command(spec.command, own)}
    return spec.model_copy(update=changes | {"sweep": None, "after": (), "max_cost": None})


def needs_shell(value: str) -> bool:
    """Return whether only a shell can put this value into a command that is one string."""
    return not _PLAIN.fullmatch(value)


def _length(value: str) -> int:
    return len(value.strip() and value.encode())


def find_extreme_values(sweep: Sweep, key: Callable[[str], int] = _length) -> list[dict[str, str]]:
    """Return each parameter's least and greatest value by ``key``. The default shows whether a
    command gets empty or too long.
    """
    numbers = ("0", str(-1e15))
    lists = {
        name: each if isinstance(each, tuple) else numbers
        for name, each in sweep.parameters.items()
    }
    return [{name: pick(each, key=key) for name, each in lists.items()} for pick in (min, max)]


def member_name(spec: JobSpec, suffix: str) -> str:
    return f"{spec.name[: 199 - len(suffix)]}-{suffix}"


def expanded_bytes(command: tuple[str, ...], own: dict[str, str]) -> int:
    """Return the size of a command with these values for $NAME, without building it."""
    sizes = {name: len(value.encode()) for name, value in own.items()}
    total = 0
    for word in command:
        total += len(word.encode()) + 1
        for found in _REFERENCE.finditer(word):
            name = found[1] or found[2]
            if name in sizes:
                total += sizes[name] - len(found[0])
    return total


def _command(command: tuple[str, ...], own: dict[str, str]) -> tuple[str, ...]:
    """Put in the values for $NAME.

    A command that needed a shell only for that gets its warm start back.
    """

    def fill(text: str, is_script: bool) -> str:
        def value(found: re.Match[str]) -> str:
            new = own.get(found[1] or found[2])
            return found[0] if new is None or (is_script and needs_shell(new)) else new

        return _REFERENCE.sub(value, text)

    if expanded_bytes(command, own) > MAX_TEXT_BYTES:  # admission refuses such a sweep
        return command
    if command[:-1] != SHELL:
        return tuple(
            fill(word, is_script=before == "-c")
            for before, word in zip(("", *command), command, strict=False)
        )
    try:
        plain = tuple(split_command(fill(command[-1], is_script=True)))
    except ValueError:
        return command
    # Those can keep a shell from expanding.
    return command if plain[:-1] == SHELL or re.search(r"'|\\\$", command[-1]) else plain
