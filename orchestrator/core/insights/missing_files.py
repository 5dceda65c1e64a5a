"""Explains a job's error about a missing package, or a file that was not uploaded. PURE.

The job's ``left_out`` has the ignore rule for each file or folder that the upload has skipped.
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
_MISSING_FILE_LINE = re.compile(
    r"^.*(?:No such file or directory|FileNotFoundError|No module named).*$", re.MULTILINE
)
# Python's own wording.
_NAMED_PATH = re.compile(
    r"(?:No such file or directory: |No module named )(?:'([^'\n]+)'|\"([^\"\n]+)\")"
)
_ANY_WORD = re.compile(r"'([^'\n]+)'|\"([^\"\n]+)\"|([^\s'\"(),;]+)")
_MISSING_MODULE = re.compile(r"No module named '?(\w+)(?![\w.])")
# Of one incident, from its last line back; the reconciler checks them in every pass.
MAX_PATHS = 100
REMEDY = (
    "to upload it, add `!FILE` or `!FOLDER/**` to .keepstepignore; "
    "keep large data in shared storage"
)


def explain_missing_files(report: GroupReport, job: Job) -> GroupReport:
    """Add a remedy to each incident of a report that a missing file or package has caused.

    If the last one has ended the job, add its remedy to the final message too.
    """
    if not report.incidents:
        return report
    remedies = [_explain_incident(incident, job) for incident in report.incidents]
    incidents = []
    for incident, remedy in zip(report.incidents, remedies, strict=True):
        if remedy:
            hint = f"{incident.hint}; {remedy}" if incident.hint else remedy
            incidents.append(replace(incident, hint=hint))
        else:
            incidents.append(incident)
    message = report.message
    if report.outcome is Outcome.FAILED and remedies[-1] is not None:
        message = f"{message}; {remedies[-1]}"
    return replace(report, incidents=tuple(incidents), message=message)


def _explain_incident(incident: Incident, job: Job) -> str | None:
    """Return the remedy if the incident's error names an ignored file or a missing module."""
    # Search the error output from its last line back. Try only MAX_PATHS paths, because the
    # reconciler repeats this in every pass.
    lines = reversed(_MISSING_FILE_LINE.findall(incident.excerpt))
    paths = (path for line in lines for path in _guess_paths(line, job.id))
    first_match = next(_match_rules(islice(paths, MAX_PATHS), job.spec.left_out), None)
    if first_match is not None:
        path, rule = first_match
        return f"{path} was not uploaded: {rule}; {REMEDY}"
    # If the runtime could not be built, it is a package's build that lacks the module, not the
    # script. The advice below would not apply.
    if incident.cause == FailureCause.CANNOT_PREPARE:
        return None
    if incident.kind is FailureClass.USER and (module := _MISSING_MODULE.search(incident.evidence)):
        inherit = "" if job.spec.runtime else ", with `inherit: true` to keep the node's packages"
        return (
            f"if {module[1]} is not your own code, add its package to `runtime.packages`{inherit}; "
            "for `keepstep run`, use --with"
        )
    return None


def _guess_paths(line: str, job_id: str) -> Iterator[str]:
    """Yield possible paths of the missing file, relative to the working directory.

    Unless Python names it, try every word of the line.
    """
    pattern = _NAMED_PATH if _NAMED_PATH.search(line) else _ANY_WORD
    is_module = "No module named" in line
    for match in pattern.finditer(line):
        text = next(filter(None, match.groups())).rstrip(":.")  # only one group has matched
        # Cut off the job's working directory on the node. Any other path stays whole.
        _, _, relative = text.rpartition(f"/{job_id}/work/")
        path = posixpath.normpath(relative)
        if is_module:
            module = path.replace(".", "/")
            yield from (f"{module}.py", f"{module}/__init__.py")
        yield path


def find_ignore_rule(path: str, left_out: Mapping[str, str]) -> str | None:
    """Return the ignore rule that kept this file from being uploaded, or None.

    It may be for the file, for the files of its type in that folder, or for a folder above it.
    """
    return dict(_match_rules([path], left_out)).get(path)


def _match_rules(paths: Iterable[str], left_out: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield (path, rule) for each path that an ignore rule has left out of the upload.

    The keys of ``left_out`` are files, patterns such as "data/*.csv", and folders that end in a
    slash. Paths that match nothing must be cheap to reject, because a job chooses both paths and
    rules.
    """
    folders = tuple(sorted(name for name in left_out if name.endswith("/")))
    for path in paths:
        parent, slash, _ = path.rpartition("/")
        type_pattern = f"{parent}{slash}*{posixpath.splitext(path)[1]}"
        if path in left_out:
            yield path, left_out[path]
        elif type_pattern in left_out:
            yield path, left_out[type_pattern]
        elif f"{path}/".startswith(folders):
            yield path, next(left_out[name] for name in folders if f"{path}/".startswith(name))
