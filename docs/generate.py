"""Fills the generated parts of docs/reference from the job spec, the enums, the commands and the patches. Run it with `make reference`."""

import inspect
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from itertools import groupby
from pathlib import Path
from typing import Any, get_args

from typer.main import get_command

from keepstep.cli.main import SECTIONS, add_server_commands, app
from keepstep.patches import list_patches
from keepstep.protocol.reasons import WARNINGS, EventReason, Reason, WarningScope
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.allowed_requests import TABLE, EffectiveState, VerbEffect
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.sections import SpecSection, public_fields

MARKED = re.compile(r"<!-- generated: (.+?) -->\n.*?<!-- end -->", re.DOTALL)
DOUBTS = {
    WarningScope.EVERY_RESUME: "every resume is in doubt",
    WarningScope.ONE_RESUME: "one resume is in doubt",
    WarningScope.NO_RESUME: "yes",
}
Blocks = Iterator[str]


def prose(text: str | None) -> str:
    """Return a paragraph as one line that is safe in a table."""
    parts = " ".join((text or "").split()).split("`")
    return "`".join(part if at % 2 else re.sub(r"[|*]", r"\\\g<0>", part).replace("<", "&lt;") for at, part in enumerate(parts))


def paragraphs(text: str | None) -> list[str]:
    return [prose(paragraph) for paragraph in re.split(r"\n\s*\n", text or "")]


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table, or nothing if it has no rows."""
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([f"| {' | '.join(columns)} |", "|---" * len(columns) + "|", *lines]) if lines else ""


def job_spec(model: type[SpecSection] = JobSpec, prefix: str = "") -> Blocks:
    rows, sections = [], []
    for name, field in public_fields(model).items():
        kinds = (field.annotation, *get_args(field.annotation))
        section = next((kind for kind in kinds if inspect.isclass(kind) and issubclass(kind, SpecSection)), None)
        default = "required" if field.is_required() else "" if field.default_factory else f"`{json.dumps(field.default)}`"
        rows.append((f"[`{prefix}{name}`](#{name})" if section else f"`{prefix}{name}`", default, prose(field.description)))
        sections += [(name, section)] if section else []
    yield table(["field", "default", "meaning and limits"], rows)
    for name, section in sections:
        yield f"## {name}"
        yield from job_spec(section, f"{prefix}{name}.")


def members(enum: type[Enum], word: str) -> Blocks:
    """Yield a table for each group of members, from the comments above the groups and the members' docstrings."""
    listed = set()
    for group in inspect.getsource(enum).split("\n\n"):
        found = re.findall(r'^    \w+ = "(\w+)"\n    """(.+?)"""', group, re.MULTILINE | re.DOTALL)
        listed |= {value for value, _ in found}
        yield from (f"### {title}" for title in re.findall(r"^    # (.+)", group, re.MULTILINE))
        warns = any(value in WARNINGS for value, _ in found)
        rows = [(f"`{value}`", prose(text), *[DOUBTS.get(WARNINGS.get(value), "")] * warns) for value, text in found]
        yield table([word, "meaning", *["warning"] * warns], rows)
    if missing := {member.value for member in enum} - listed:
        raise ValueError(f"{enum.__name__}: explain {', '.join(sorted(missing))} in a docstring below the member")


def requests() -> Blocks:
    cells = {at: [row[at] if isinstance(row[at], VerbEffect) else f"`{row[at]}`" for row in TABLE.values()] for at in EffectiveState}
    yield table(["state", *TABLE], [(at, *row) for at, row in cells.items()])


def commands() -> Blocks:
    add_server_commands()
    known = get_command(app).commands
    for title, names in SECTIONS.items():
        yield f"## {title}"
        for name in names:
            yield from command(f"keepstep {name}", known[name])


def command(name: str, found: Any) -> Blocks:
    yield f"### {name}"
    yield from paragraphs(found.help)
    rows = []
    for param in found.params:
        if param.name in ("as_json", "state_dir") or getattr(param, "hidden", False):
            continue
        is_option = param.param_type_name == "option"
        names = [*param.opts, *param.secondary_opts] if is_option else [(param.metavar or param.name.upper()).replace("|", "/")]
        default = "required" if param.required else f"`{param.default}`" if param.default and param.default is not True else ""
        rows.append((", ".join(f"`{each}`" for each in names), default, prose(param.help)))
    yield table(["argument", "default", "meaning"], rows)
    for below, each in getattr(found, "commands", {}).items():
        yield from command(f"{name} {below}", each)


def patches() -> Blocks:
    for library, found in groupby(list_patches(), lambda patch: patch.name.partition(".")[0]):
        rows = []
        for patch in found:
            private = sorted(set(re.findall(r"\b_[A-Za-z]\w*", " ".join(patch.needs.values()))))
            rows.append((f"`{patch.name}`", prose(patch.reason), "yes" * patch.optional, ", ".join(f"`{name}`" for name in private)))
        yield from (f"## {library}", table(["patch", "lets KeepStep", "optional", "private names"], rows))


PARTS = {
    "job spec": job_spec,
    "states": lambda: members(JobState, "state"),
    "reasons": lambda: members(Reason, "reason"),
    "requests": requests,
    "events": lambda: members(EventReason, "event"),
    "commands": commands,
    "patches": patches,
}


def pages() -> dict[Path, str]:
    """Return what each page of the reference should hold."""

    def filled(mark: re.Match[str]) -> str:
        return "\n\n".join([f"<!-- generated: {mark[1]} -->", *filter(None, PARTS[mark[1]]()), "<!-- end -->"])

    return {page: MARKED.sub(filled, page.read_text()) for page in Path(__file__).with_name("reference").glob("*.md")}


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text)
