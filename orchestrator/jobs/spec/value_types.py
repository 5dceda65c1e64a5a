"""Types of single values in the job spec: labels, variables and secrets. PURE."""

import re
from typing import Annotated, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SecretStr,
    StringConstraints,
    ValidationInfo,
)
from pydantic_core import PydanticCustomError

from keepstep.common.validation import is_hidden
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.frameworks.site.sitecustomize import CALLBACKS_VARIABLE
from keepstep.launcher.command.command_line import split_command
from keepstep.patches.patch import OPTIONAL_PATCHES_VARIABLE
from keepstep.protocol.rank_config import ARRAY_VARIABLE, BACKGROUND_VARIABLE

# Validation contexts: a submitted spec must have values for its secrets; a stored one may be older
# than some rules.
SUBMITTED = {"submitted": True}
STORED = {"stored": True}

MAX_TEXT_BYTES = 128 * 1024  # of a command or an environment: Linux's limit for one argument
NO_VALUE = "has no value; give one, or use `keepstep submit`, which takes it from your environment"

RESERVED_ENV = frozenset(
    {
        "RANK",
        "WORLD_SIZE",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "NODE_RANK",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "ROLE_RANK",
        "ROLE_NAME",
        "ROLE_WORLD_SIZE",
        *(name for row in FRAMEWORKS.values() for name in row.reserved),
    }
)
RESERVED_ENV_PREFIXES = ("KEEPSTEP_", "MASTER_", "TORCHELASTIC_", "RAY_")
SETTABLE_ENV = (BACKGROUND_VARIABLE, ARRAY_VARIABLE, OPTIONAL_PATCHES_VARIABLE, CALLBACKS_VARIABLE)

AnyNumber = Annotated[float, Field(allow_inf_nan=False)]
# For the step of a checkpoint, where null means the latest one too.
OrLatest = BeforeValidator(
    lambda step: None if step == "latest" else step,
    json_schema_input_type=int | Literal["latest"] | None,
)


def make_spec_error(message: str, field: str | None = None) -> PydanticCustomError:
    """Return the error that a validator raises for one of KeepStep's own rules.

    ``field``: the dotted name of the bad field, if it is not the one being validated.
    """
    return PydanticCustomError("keepstep", "{text}", {"text": message, "field": field})


def refuse_invisible(value: object, info: ValidationInfo) -> object:
    hidden = next(filter(is_hidden, value), None) if isinstance(value, str) else None
    if hidden is not None and info.context != STORED:
        raise make_spec_error(f"contains the invisible character U+{ord(hidden):04X}; remove it")
    return value


# For names and labels, so that two that look the same are the same.
Visible = BeforeValidator(refuse_invisible)
LabelName = Annotated[
    str,
    StringConstraints(pattern=r"^[A-Za-z0-9]([A-Za-z0-9._/-]*[A-Za-z0-9])?$", max_length=63),
    Visible,
]
LabelValue = Annotated[
    str, StringConstraints(pattern=r"^[^\x00-\x1f\x7f]*$", max_length=200), Visible
]


def _refuse_reserved(name: str) -> str:
    if name in RESERVED_ENV or (
        name.startswith(RESERVED_ENV_PREFIXES) and name not in SETTABLE_ENV
    ):
        raise make_spec_error("is set by KeepStep for each rank; remove it")
    return name


ENV_NAME = re.compile(r"^[A-Za-z_][A-Za-z0-9_]*$")
LONGEST_NAME = 256
EnvName = Annotated[
    str,
    StringConstraints(pattern=ENV_NAME.pattern, max_length=LONGEST_NAME),
    AfterValidator(_refuse_reserved),
    Visible,
]


def is_env_name(text: str) -> bool:
    """Return whether ``text`` is a valid variable name.

    If a name under `secrets` is not, it may be a secret value by mistake.
    """
    return len(text) <= LONGEST_NAME and ENV_NAME.fullmatch(text) is not None


def _require_value(value: object) -> object:
    if value is None:
        raise make_spec_error(NO_VALUE)
    return value


EnvValue = Annotated[str, BeforeValidator(_require_value, json_schema_input_type=str | float)]


Argument = Annotated[
    str,
    StringConstraints(pattern=r"^[^\x00]*$", max_length=200),
    BeforeValidator(lambda value: value, json_schema_input_type=str | float),
]


def _parse_command(value: object) -> object:
    """Split a command that is a string into its words."""
    # Splitting a long word takes quadratic time.
    if isinstance(value, str) and len(value) > MAX_TEXT_BYTES:
        raise make_spec_error(
            f"has {len(value)} characters; at most {MAX_TEXT_BYTES} bytes are possible, "
            "put long text into a file"
        )
    try:
        return split_command(value) if isinstance(value, str) else value
    except ValueError as error:
        raise make_spec_error(str(error)) from None


_CommandInput = (
    Annotated[list[str | float], Field(min_length=1, max_length=1000)]
    | Annotated[str, Field(min_length=1)]
)
Command = Annotated[
    tuple[str, ...],
    Field(strict=False, min_length=1, max_length=1000),
    BeforeValidator(_parse_command, json_schema_input_type=_CommandInput),
]


def _secret_can_be_set(value: SecretStr | None, info: ValidationInfo) -> SecretStr | None:
    """Refuse a secret that cannot be an environment variable.

    A secret may lack its value, except in a spec that is being submitted.
    """
    if value is None:
        if info.context == SUBMITTED:
            raise make_spec_error(NO_VALUE)
        return None
    text = value.get_secret_value()
    if not text:
        raise make_spec_error("must not be empty; give it a value, or leave it out")
    if "\0" in text:
        raise make_spec_error("must not contain NUL (\\u0000)")
    if any("\ud800" <= c <= "\udfff" for c in text):  # lone surrogates
        raise make_spec_error("must be text in UTF-8")
    return value


Secret = Annotated[SecretStr | None, AfterValidator(_secret_can_be_set)]


NAME_RULE = "1 to 63 lowercase letters, digits and . _ -, with a letter or digit first"
ProjectName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9][a-z0-9._-]*$", max_length=63)]
