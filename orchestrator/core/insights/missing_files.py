"""Explains an error about a missing file that an ignore rule kept from being uploaded, or about a
missing package.

PURE.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice

from orchestrator.core.model.entities import Job
from workers.contract.messages import FailureClass, GroupReport, Incident, Outcome
from workers.policy.model.causes import FailureCause

# Errors of Python, C libraries and shells about a missing file. The path is on the same line.
_MISSING = re.compile(
    r"^.*(?:No such file or directory|FileNotFoundError|No module named).*$", re.MULTILINE
)
# Python's own wording.
_NAMED = re.compile(
    r"(?:No such file or directory: |No module named )(?:'([^'\n]+)'|\"([^\"\n]+)\")"
)
_PATH = re.compile(r"'([^'\n]+)'|\"([^\"\n]+)\"|([^\s'\"(),;]+)")
_MODULE = re.compile(r"No module named '?(\w+)(?![\w.])")
# Of one incident, from its last line back; the reconciler checks them in every pass.
MAX_PATHS = 100
REMEDY = (
    "to upload it, remove that rule, or add a .keepstepignore, which replaces .gitignore; "
    "keep large data in shared storage"
)


def explain_missing_files(report: GroupReport, job: Job) -> GroupReport:
    """Return the report with the remedy added to each incident that a missing file or package
    caused, and to the final message.
    """
    if not report.incidents:
        return report
    whys = [_explain_incident(incident, job) for incident in report.incidents]
    incidents = tuple(
        replace(i, hint="; ".join(filter(None, (i.hint, why)))) if why else i
        for i, why in zip(report.incidents, whys, strict=True)
    )
    ends = report.outcome is Outcome.FAILED and whys[-1] is not None
    return replace(
        report,
        incidents=incidents,
        message=f"{report.message}; {whys[-1]}" if ends else report.message,
    )


def _explain_incident(incident: Incident, job: Job) -> str | None:
    lines = reversed(_MISSING.findall(incident.excerpt))
    paths = (path for line in lines for path in _paths(line, job.id))
    for path, rule in _match_rules(islice(paths, MAX_PATHS), job.spec.left_out):
        return f"{path} was not uploaded: {rule}; {REMEDY}"
    # A package's build lacks the module, not the script.
    if incident.cause == FailureCause.CANNOT_PREPARE:
        return None
    if incident.kind is FailureClass.USER and (module := _MODULE.search(incident.evidence)):
        more = "" if job.spec.runtime else ", with `inherit: true` to keep the node's packages"
        return (
            f"if {module[1]} is not your own code, add its package to `runtime.packages`{more}; "
            "for `keepstep run`, use --with"
        )
    return None


def _paths(line: str, job_id: str) -> Iterator[str]:
    """Yield possible paths of the missing file, relative to the working directory.

    Unless Python names it, try every word of the line.
    """
    pattern = _NAMED if _NAMED.search(line) else _PATH
    is_module = "No module named" in line
    for match in pattern.finditer(line):
        text = next(filter(None, match.groups())).rstrip(":.")
        path = posixpath.normpath(text.rpartition(f"/{job_id}/work/")[2])
        if is_module:
            module = path.replace(".", "/")
            yield from (f"{module}.py", f"{module}/__init__.py")
        yield path


def find_ignore_rule(path: str, left_out: Mapping[str, str]) -> str | None:
    """Return the rule that left out the file, the files of its type in that folder, or a folder
    above it.
    """
    return dict(_match_rules([path], left_out)).get(path)


def _match_rules(paths: Iterable[str], left_out: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield (path, rule) for each path that was left out.

    Others must cost little, because a job chooses both paths and rules.
    """
    folders = tuple(sorted(name for name in left_out if name.endswith("/")))
    for path in paths:
        parent, slash, _ = path.rpartition("/")
        kind = f"{parent}{slash}*{posixpath.splitext(path)[1]}"
        if path in left_out:
            yield path, left_out[path]
        elif kind in left_out:
            yield path, left_out[kind]
        elif f"{path}/".startswith(folders):
            yield path, next(left_out[name] for name in folders if f"{path}/".startswith(name))
