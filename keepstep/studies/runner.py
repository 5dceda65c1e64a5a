"""Runs a study over the REST API: submits one trial after the other, waits, and collects.

Trials never run side by side. They would slow each other down, and may use the same files.

The runner keeps no state. A trial's idempotency key is the hash of its spec, so a second call gets
the running and finished trials of the first back from the server.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from keepstep.client.client import FINAL, POLL_S, Client
from keepstep.client.errors import ApiError, BadInput, ServerDown
from keepstep.client.submission.job_file import LoadedJobSpec, read_job_file
from keepstep.common.formatting import format_number, format_quantity
from keepstep.common.validation import read_number
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import is_serving_role
from keepstep.studies import compare, precision, preflight, resume, scaling
from keepstep.studies.findings import Findings, Report
from keepstep.studies.study import (
    MAX_NAME,
    CurvePoint,
    NoAnswerError,
    Options,
    Reliability,
    Spec,
    StudiedJob,
    Study,
    Trial,
)

if TYPE_CHECKING:
    from keepstep.schemas import Job, Plan

KINDS = {
    "resume": resume,
    "precision": precision,
    "scaling": scaling,
    "compare": compare,
    "preflight": preflight,
}
JobSource = Mapping[str, Any] | Path | str
T = TypeVar("T")


class StudyRunner:
    """Runs one study of ``jobs``, which are specs or job files as for ``Client.submit``.

    ``kind``: one of ``KINDS``. ``name``: the trials' label ``study``; by default NAME-KIND.
    ``say`` gets lines of progress. The constructor uploads the code and lets the server check the
    jobs. It raises BadInput and ApiError.
    """

    def __init__(
        self,
        client: Client,
        kind: str,
        jobs: Sequence[JobSource],
        options: Options,
        name: str | None = None,
        say: Callable[[str], None] = lambda line: None,
    ) -> None:
        self._client = client
        self._kind = kind
        self._options = options
        self._say = say
        self._trials: dict[str, Trial] = {}  # by the hash of the spec
        self.plans: list[tuple[Plan, LoadedJobSpec]] = []  # of the jobs, with their warnings
        studied = [*map(self._read_job, jobs, _name_after_files(jobs))]
        cluster = client.cluster()
        self.study = Study(
            name or f"{studied[0].spec['name'][: MAX_NAME - 1 - len(kind)]}-{kind}",
            studied,
            options,
            Reliability(cluster["failures"], cluster["node_hours"]),
            self._run_trial,
        )
        self.planned: list[Spec] = KINDS[kind].plan_trials(self.study)
        for spec in {_count_nodes(spec): spec for spec in self.planned}.values():
            plan = client.plan(spec)
            if options.nodes and plan["reason"] == Reason.WAITING_FOR_NODES:
                raise BadInput(f"a trial {plan['message']}; leave that size out", field="--nodes")

    def _read_job(self, source: JobSource, name: str | None) -> StudiedJob:
        loaded = read_job_file(source)
        given = {field: value for field, value in loaded.spec.items() if field != "sweep"}
        if name:
            given.setdefault("name", name)
        if loaded.upload:  # once, so that all trials get the same code
            given |= self._client.upload_code(loaded.upload)
        plan = self._client.plan(given)
        self.plans.append((plan, loaded))
        return StudiedJob(given, plan["spec"])

    def describe_limits(self) -> str:
        """Return what the study may use at most."""
        gpus = sum(
            _count_nodes(spec) * read_number(spec["resources"].get("gpus_per_node", 0))
            for spec in self.planned
        )
        hours = (gpus or sum(map(_count_nodes, self.planned))) * self._options.minutes / 60
        return (
            f"The study runs up to {format_quantity(len(self.planned), 'trial')}, "
            "one after the other. Each ends "
            f"after {self._options.steps:,} steps or {self._options.minutes:g} min. Besides their "
            f"starts, they use at most {format_number(hours)} {'GPU' if gpus else 'node'} hours."
        )

    def run(self) -> Report:
        """Run the missing trials, and return the report. Waits for a server that is down.

        A KeyboardInterrupt cancels the current trial. Raises ApiError if a trial is refused.
        """
        module = KINDS[self._kind]
        try:
            findings = module.conclude(self.study)
        except NoAnswerError as error:
            findings = Findings("unknown", str(error))
        trials = [*self._trials.values()]
        job_ids = {f"{one.job['name'].rpartition('-')[2]}_job": one.job["id"] for one in trials}
        currency = trials[0].ledger["currency"]
        return Report(
            **vars(findings) | {"data": {**findings.data, **job_ids}},
            name=self.study.name,
            kind=self._kind,
            question=module.QUESTION,
            cost=sum(trial.ledger["cost"] or 0.0 for trial in trials) if currency else None,
            currency=currency,
        )

    def _run_trial(self, spec: Spec) -> Trial:
        # The server stores the key, and a short secret could be guessed from its hash.
        public_spec = spec | {"secrets": sorted(spec.get("secrets") or ())}
        digest = hashlib.sha256(json.dumps(public_spec, sort_keys=True).encode()).hexdigest()
        if digest not in self._trials:
            trials = (self._find_or_run(spec, f"study-{digest}-{number}") for number in count())
            self._trials[digest] = next(filter(None, trials))
        return self._trials[digest]

    def _find_or_run(self, spec: Spec, key: str) -> Trial | None:
        """Return the trial with this key; None if an earlier call has left a useless one."""
        try:
            job = _outlast_outages(partial(self._client.submit, spec, idempotency_key=key))
        except ApiError as error:
            if error.code == "idempotency_key_reused":  # the secrets have changed
                return None
            raise
        if job["state"] not in (*FINAL, "CANCELLING"):
            return _outlast_outages(partial(self._collect, self._wait(job)))
        trial = _outlast_outages(partial(self._collect, self._client.wait(job)))
        if not trial.is_reusable:
            return None
        self._say(f"{job['name']} ({job['id']}) has run before; another --name measures again")
        return trial

    def _wait(self, job: Job) -> Job:
        steering = _Steering(self._client, self._options)
        shown = None
        try:
            while job["state"] not in FINAL:
                if (job["state"], job["reason"]) != shown:
                    shown = job["state"], job["reason"]
                    message = job["message"]
                    self._say(f"{job['name']} ({job['id']}) {job['state']}: {message}")
                time.sleep(POLL_S)
                with suppress(ServerDown):
                    job = self._client.get(job["id"])
                    steering.steer(job)
        except KeyboardInterrupt:
            with suppress(ApiError):  # it may have just ended
                self._client.cancel(job["id"], force=True)
            raise
        return job

    def _collect(self, job: Job) -> Trial:
        client = self._client
        ranks = client.ranks(job["id"])
        curve = _read_curve(client, job, self._options.metric)
        target = self._options.target
        node_names = {rank["node_name"] for rank in ranks}
        nodes = client.nodes() if job["spec"]["resources"]["gpus_per_node"] else []
        # In a probe, which is no short run of the job, the first rank of each node reports.
        reporting = [
            rank["rank"]
            for rank in ranks
            if rank["rank" if job["spec"]["trial"] else "local_rank"] == 0
        ]
        return Trial(
            job,
            client.ledger(job["id"]),
            ranks=[rank for rank in ranks if not is_serving_role(rank["role"])],
            curve=curve,
            events=client.events(job["id"]),
            incidents=client.incidents(job["id"]),
            checkpoint=next(iter(client.checkpoints(job["id"])), None),
            logs={rank: client.logs(job["id"], rank) for rank in reporting},
            gpu_types=frozenset(
                node["gpu_type"]
                for node in nodes
                if node["name"] in node_names and node["gpu_type"]
            ),
            is_at_target=bool(target and target.find_window(curve)),
        )


class _Steering:
    """Cancels a running trial once it can show no more."""

    def __init__(self, client: Client, options: Options) -> None:
        self._client = client
        self._target = options.target
        self._curve: list[CurvePoint] = []
        self._silent_since: float | None = None

    def steer(self, job: Job) -> None:
        trial = job["spec"]["trial"]
        if job["state"] != "RUNNING" or trial is None:
            return
        try:
            if self._is_silent(job) or (not trial["pauses"] and self._is_at_target(job)):
                self._client.cancel(job["id"], force=True)
        except ApiError as error:
            if error.problem["status"] != 409:  # the job has changed meanwhile, so look again
                raise

    def _is_silent(self, job: Job) -> bool:
        """A script without KeepStep's calls never ends its trial, but can still be rehearsed."""
        if job["rehearsal"] and job["protection"] == "own_checkpoints":
            return job["rehearsal"]["verdict"] is not None
        self._silent_since = self._silent_since or time.monotonic()
        waited_s = time.monotonic() - self._silent_since
        return not job["best_step"] and waited_s > job["spec"]["timeouts"]["start_s"]

    def _is_at_target(self, job: Job) -> bool:
        if self._target is None:
            return False
        next_step = self._curve[-1].step + 1 if self._curve else 0
        self._curve += _read_curve(self._client, job, self._target.metric, next_step)
        return bool(self._target.find_window(self._curve))


def _read_curve(client: Client, job: Job, metric: str, from_step: int = 0) -> list[CurvePoint]:
    return [
        CurvePoint(step, datetime.fromisoformat(at.replace("Z", "+00:00")).timestamp(), value)
        for piece in client.metric_values(job["id"], [metric], from_step)
        for step, at, value, *_ in piece["points"]
    ]


def _outlast_outages(call: Callable[[], T]) -> T:
    while True:
        try:
            return call()
        except ServerDown as error:
            time.sleep(error.after_s)


def _count_nodes(spec: Spec) -> int:
    return int(read_number(spec["resources"].get("nodes", 1)))


def _name_after_files(jobs: Sequence[JobSource]) -> list[str | None]:
    """Name compared jobs after their files, or else their folders: they often share one script."""
    paths = [None if isinstance(job, Mapping) else Path(os.path.abspath(job)) for job in jobs]
    stems = [path.stem for path in paths if path]
    if len(jobs) == 1:
        return [None]
    if len(set(stems)) == len(stems):
        return [path.stem if path else None for path in paths]
    return [path.parent.name if path else None for path in paths]
