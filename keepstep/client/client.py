"""The verbs of KeepStep for Python: ``client = keepstep.Client()``.

Reading and packing a job is imported where it is used: the command line, which uses this class,
must start at once.
"""

from __future__ import annotations

import math
import os
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import count, islice, takewhile
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Literal, cast
from urllib.parse import quote

from keepstep.client.errors import ApiError, BadInput, ServerDown, StillRunning
from keepstep.client.execs import ExecHandle
from keepstep.client.resources import PAGE, AccountClient, NodeClient, TargetClient
from keepstep.client.run_servers import find_live_server
from keepstep.client.submission.sweeps import RankedJob, is_loss, read_score, sort_by_score
from keepstep.client.transport import StreamEvent
from keepstep.system.output_paths import choose_output_file

if TYPE_CHECKING:
    from keepstep.client.checkpoint_export import ExportResult
    from keepstep.client.submission.bundle import FolderSurvey
    from keepstep.client.submission.job_file import LoadedJobSpec
    from keepstep.schemas import (
        Attempt,
        Checkpoint,
        Drill,
        Event,
        File,
        Incident,
        Job,
        JobState,
        Ledger,
        Metric,
        Plan,
        Rank,
        Stack,
        StorageReport,
        UsageReport,
    )

FINAL = frozenset({"SUCCEEDED", "FAILED", "CANCELLED"})
POLL_S = 0.5
RECONNECT_S = 1.0
CheckpointStep = int | Literal["latest"]  # "latest" is the newest intact checkpoint


class Client(NodeClient, AccountClient, TargetClient):
    """Talks to a KeepStep server.

    ``Client()`` takes the server that KEEPSTEP_SERVER and KEEPSTEP_TOKEN name, else the one that
    runs on this machine. ``Client("http://host:8765", token="...")`` names one. ``state_dir``: the
    state folder of a server on this machine, or a run of `keepstep launch` such as
    ``".keepstep/NAME"``.

    ``job`` is an id or a name. If several jobs share the name, it means the newest active one, or
    else the newest. Methods return dictionaries, which ``keepstep.schemas`` describes. Every method
    may raise ServerDown (no server answers), ApiError (the server refuses) and SettingsError (the
    address, a proxy or a certificate cannot be used). The client connects at the first call, and
    again if the server has moved.

    >>> import keepstep
    >>> spec = {"name": "hello", "framework": "plain", "command": ["echo", "hello"]}
    >>> with keepstep.Client() as client:
    ...     job = client.submit(spec)
    ...     print(job["state"])
    ...     print(client.get("hello")["spec"]["command"])
    PENDING
    ['echo', 'hello']
    """

    def login_link(self, path: str = "/jobs") -> str:
        """Return a URL that signs a browser in and shows the web page at ``path``.

        It works once, within 5 minutes.
        """
        link = self._server.post("/login-links", idempotent=True)
        return f"{self.address.rstrip('/')}{link['path']}&next={quote(path)}"

    # New jobs

    def submit(
        self,
        job: Mapping[str, Any] | Path | str | LoadedJobSpec,
        *,
        idempotency_key: str | None = None,
    ) -> Job:
        """Submit a job and return it; it starts when there is free capacity.

        ``job``: the job spec as a dictionary, or the path of a job file. The folder ``working_dir``
        is packed and uploaded. It is relative to the file, else to the current folder. A null in
        ``env`` or ``secrets`` takes its value from the environment. Raises BadInput for a file or
        folder that cannot be used, ApiError ``invalid_input`` with one entry of ``errors`` for each
        bad field.

        ``idempotency_key``: if you have submitted the same job with this key before, you get that
        job back, whatever its state.
        """
        self._require_no_run()
        key = idempotency_key or uuid.uuid4().hex
        return cast("Job", self._post_job("/jobs", _read_job(job), key))

    def _require_no_run(self) -> None:
        if self._run is not None:
            raise BadInput(
                f"{self._run.path.name} is a run, and only `keepstep launch` starts its jobs; "
                "launch it again, or use the state folder of a server"
            )

    def submit_sweep(self, job: Mapping[str, Any] | Path | str | LoadedJobSpec) -> Sequence[Job]:
        """Submit a job for each set of values in the spec's ``sweep``, and return them in order.

        They have the label ``sweep=NAME``. If earlier jobs have that already, the name gets a
        suffix such as ".2". After an interruption, call it again: it adds only the missing jobs.
        The argument and the errors are those of ``submit``.
        """
        from keepstep.client.submission import sweeps

        self._require_no_run()
        loaded = _read_job(job)
        sweeps.expand_sweep(loaded.spec)  # refuse a bad sweep before the upload
        code = self.upload_code(loaded.upload) if loaded.upload else {}
        specs = sweeps.expand_sweep(loaded.spec | code)
        # Other values can only make a command empty or a spec too large, so check the extremes.
        by_size = sorted(specs, key=lambda spec: len(str(spec)))
        for spec in (by_size[0], by_size[-1], specs[0]):
            chosen = self._server.post("/jobs/plan", spec, idempotent=True)["chosen"]
        base_name = str(loaded.spec.get("name") or chosen["name"])[: sweeps.MAX_NAME]
        name = self._choose_sweep_name(base_name, specs[-1]["labels"])
        named = (sweeps.name_job(spec, name) for spec in specs)
        return [self._server.post("/jobs", spec, sweeps.hash_spec(spec)) for spec in named]

    def _choose_sweep_name(self, base_name: str, last_labels: Mapping[str, str]) -> str:
        """Return the first name that is free, or that belongs to this sweep's interrupted submit.

        ``last_labels``: those of the sweep's last job.
        """
        from keepstep.client.submission.sweeps import DIGEST_LABEL, NAME_LABEL, NUMBER_LABEL

        name = base_name
        for suffix in count(2):
            label = f"{NAME_LABEL}={name}"
            newest = self.list(labels=[label], limit=1)
            if not newest or (
                newest[0]["labels"].get(DIGEST_LABEL) == last_labels[DIGEST_LABEL]
                and newest[0]["state"] not in ("CANCELLING", "CANCELLED")
                and not self.list(labels=[label, f"{NUMBER_LABEL}={last_labels[NUMBER_LABEL]}"])
            ):
                break
            name = f"{base_name}.{suffix}"
        return name

    def plan(self, job: Mapping[str, Any] | Path | str | LoadedJobSpec) -> Plan:
        """Check a job and its code, and return where it would run now, or why it would wait.

        The server stores nothing. Of a sweep, this plans the first job. The argument and the errors
        are those of ``submit``.
        """
        from keepstep.client.submission.sweeps import expand_sweep

        loaded = _read_job(job)
        if loaded.spec.get("sweep") is not None:
            loaded = replace(loaded, spec=expand_sweep(loaded.spec)[0])
        return cast("Plan", self._post_job("/jobs/plan", loaded, key=None))

    def _post_job(self, path: str, job: LoadedJobSpec, key: str | None) -> Any:
        """Post a job spec, together with its code unless the server already has that.

        ``job.upload`` lists the files of the code. They are packed into a bundle, which the server
        knows by its SHA-256. ``key`` is the request's Idempotency-Key.
        """
        if job.upload is None:
            return self._server.post(path, job.spec, key, idempotent=True)
        from keepstep.client.submission.bundle import pack_survey

        bundle = pack_survey(job.upload)
        with bundle.file:
            if self._server.has_bundle(bundle.sha256):
                return self._server.post(
                    path, job.spec | {"bundle": bundle.sha256}, key, idempotent=True
                )
            return self._server.post_with_code(path, job.spec, bundle.file, key)

    def retry(
        self,
        job: str,
        *,
        step: CheckpointStep | None = None,
        changes: Mapping[str, Any] | None = None,
        command: Sequence[str] | None = None,
        working_dir: Path | str | FolderSurvey | None = None,
    ) -> Job:
        """Run an ended job again, as a new job that starts from its newest checkpoint.

        While that retry is active, the same call returns it again.

        ``step``: the checkpoint to start from. ``changes``: new values for the spec by dotted name,
        such as ``{"env.LR": "1e-4"}``; None removes an entry of env, secrets, labels, inputs or
        outputs. ``command``: the new command. ``working_dir``: a folder with changed code. Raises
        BadInput.
        """
        self._require_no_run()
        changed = dict(changes or {})
        if working_dir is not None and changed.get("bundle") is not None:
            raise BadInput("give either working_dir or bundle, not both", field="working_dir")
        # Turn a path into the list of its files to upload. The command line passes such a list
        # itself.
        if isinstance(working_dir, Path | str):
            from keepstep.client.submission import job_file

            working_dir = job_file.survey_working_dir(working_dir)
        if working_dir is not None:
            changed |= self.upload_code(working_dir)
        fields = {"step": step, "set": changed, "command": None if command is None else [*command]}
        body = {name: value for name, value in fields.items() if value is not None}
        # With an Idempotency-Key, the request can be repeated safely after a connection error.
        return cast("Job", self._server.post(_job_path(job, "retry"), body, key=uuid.uuid4().hex))

    def upload_code(self, code: FolderSurvey) -> dict[str, Any]:
        """Upload code unless the server has it. Return the fields of a job spec that name it."""
        from keepstep.client.submission.bundle import pack_survey

        bundle = pack_survey(code)
        with bundle.file:
            if not self._server.has_bundle(bundle.sha256):
                self._server.upload(bundle.sha256, bundle.file)
        return {"bundle": bundle.sha256}

    # What is there

    def list(
        self,
        state: JobState | None = None,
        labels: Sequence[str] = (),
        limit: int | None = None,
        project: str | None = None,
        user: str | None = None,
        *,
        active_first: bool = False,
        max_ended: int | None = None,
    ) -> Sequence[Job]:
        """Return jobs, newest first.

        ``labels``: texts ``name=value`` that must all match. ``limit``: how many at most.
        ``user``: only the jobs that this user submitted. ``active_first``: active jobs by state,
        then those that ended last. ``max_ended``: stop after so many ended jobs.
        """
        filters = {
            "state": state,
            "project": project,
            "user": user,
            "label": [*labels] or None,
            "active_first": active_first or None,
        }
        jobs = self._server.iter_items("/jobs", limit=min(limit or PAGE, PAGE), **filters)
        if max_ended is not None:
            ended = count()
            jobs = takewhile(lambda job: job["state"] not in FINAL or next(ended) < max_ended, jobs)
        return [*islice(jobs, limit)]

    def get(self, job: str) -> Job:
        """Return a job."""
        return cast("Job", self._server.get(_job_path(job)))

    def attempts(self, job: str) -> Sequence[Attempt]:
        """Return the placements of a job, in order."""
        return self._list_all(job, "attempts")

    def ranks(self, job: str) -> Sequence[Rank]:
        """Return the training processes of a job's newest attempt."""
        return self._list_all(job, "ranks")

    def incidents(self, job: str) -> Sequence[Incident]:
        """Return the failures of a job and how each was recovered, oldest first."""
        return self._list_all(job, "incidents")

    def events(self, job: str) -> Sequence[Event]:
        """Return the history of a job, oldest first."""
        return self._list_all(job, "events")

    def _list_all(self, job: str, resource: str) -> Sequence[Any]:
        """Return the items of all pages of a job's list, such as "attempts"."""
        return [*self._server.iter_items(_job_path(job, resource), limit=PAGE)]

    # Metrics

    def metrics(
        self,
        job: str,
        names: Sequence[str] = (),
        from_step: int = 0,
        points: int | None = None,
        to_step: int | None = None,
    ) -> Sequence[Metric]:
        """Return one curve per metric, over all restarts.

        Steps are merged into at most ``points`` (default 500) with mean, min and max.
        """
        return [
            *self._server.iter_items(
                _job_path(job, "metrics"),
                names=names,
                from_step=from_step,
                to_step=to_step,
                points=points,
            )
        ]

    def metric_values(
        self, job: str, names: Sequence[str] = (), from_step: int = 0
    ) -> Iterator[Metric]:
        """Yield every stored value. A metric may come in several pieces, oldest first."""
        return self._server.iter_items(
            _job_path(self.get(job)["id"], "metrics"), export=True, names=names, from_step=from_step
        )

    # Logs

    def logs(
        self,
        job: str,
        rank: int | None = None,
        generation: int | None = None,
        tail: int | None = None,
        timestamps: bool = False,
    ) -> str:
        """Return what the ranks of a job wrote, in time order, with KeepStep's own lines.

        ``rank``: only this one; without it each line begins with its rank. ``generation``: only
        this one.
        ``tail``: only so many of the newest lines of each rank, at most 10,000, also from before a
        restart. ``timestamps``: each line begins with its time in UTC, or with "-" if it has none.
        """
        return "".join(self.stream_logs(job, rank, generation, tail, timestamps))

    def stream_logs(
        self,
        job: str,
        rank: int | None = None,
        generation: int | None = None,
        tail: int | None = None,
        timestamps: bool = False,
    ) -> Iterator[str]:
        """Yield the text of ``logs`` piece by piece, for logs that do not fit into memory."""
        yield from self._server.stream_text(
            _job_path(job, "logs"),
            rank=rank,
            generation=generation,
            tail=tail,
            timestamps=timestamps,
        )

    def preparation_log(self, job: str) -> str:
        """Return what the nodes logged while they prepared the job, such as the output of uv."""
        return "".join(self._server.stream_text(_job_path(job, "logs"), preparation=True))

    def follow_logs(
        self,
        job: str | Job,
        rank: int | None = None,
        generation: int | None = None,
        tail: int | None = None,
        on_outage: Callable[[ServerDown], None] | None = None,
    ) -> Iterator[StreamEvent]:
        """Yield output while it is written, until the job has ended. Arguments as for ``logs``.

        Events of kind ``log`` have ``attempt``, ``generation``, ``rank``, ``at`` (UTC, or None) and
        ``text`` in ``data``. A text that ends with a carriage return is a progress bar that the
        next one replaces. KeepStep's own lines are of kind ``note``, with ``at``, ``reason``,
        ``source`` and ``text``. Events of kind ``job`` have the job's ``state`` and ``reason`` when
        they change, and the event of kind ``end`` has the final ones.

        It waits for a server that is down, and calls ``on_outage`` once per outage.
        """
        return self._follow(
            job, "logs", on_outage, follow=True, rank=rank, generation=generation, tail=tail
        )

    def follow_events(
        self, job: str | Job, on_outage: Callable[[ServerDown], None] | None = None
    ) -> Iterator[StreamEvent]:
        """Yield the history of a job while it grows, until the job has ended.

        Events of kind ``event`` have the fields that ``events`` returns. The last one is of kind
        ``end``. It handles outages like ``follow_logs``.
        """
        return self._follow(job, "events", on_outage)

    def _follow(
        self,
        job: str | Job,
        resource: str,
        on_outage: Callable[[ServerDown], None] | None,
        **query: Any,
    ) -> Iterator[StreamEvent]:
        """Yield the events of a job's "logs" or "events", and reconnect until the job has ended."""
        # Use the id, because a name may mean another job after a while.
        path = _job_path(self._as_job(job)["id"], resource)
        last_event_id: str | None = None
        is_in_outage = False
        while True:
            try:
                for event in self._server.follow(path, last_event_id, **query):
                    is_in_outage = False
                    last_event_id = event.id or last_event_id
                    yield event
                    if event.kind == "end":
                        return
                # The stream ended before the job did. That happens if the server's database is
                # down. A server that shuts down cuts its streams instead.
                pause_s = RECONNECT_S
            except ServerDown as error:
                if not is_in_outage and on_outage is not None:
                    on_outage(error)
                is_in_outage = True
                # Reconnect after this pause, and continue after the last event that we got.
                pause_s = error.after_s
            time.sleep(pause_s)

    def _as_job(self, job: str | Job) -> Job:
        """Fetch a job by its id or name, or return the given job as it is.

        A job that ``submit`` returned is not fetched again, because an outage at that moment must
        not look like a refused submit.
        """
        return self.get(job) if isinstance(job, str) else job

    # What happens to a job

    def wait(
        self,
        job: str | Job,
        timeout: float | None = None,
        on_change: Callable[[Job], None] | None = None,
    ) -> Job:
        """Wait for the end of a job and return it: its ``state`` is SUCCEEDED, FAILED or CANCELLED.

        Waits for a server that is away, too.

        ``timeout``: seconds; None waits for ever. ``on_change`` is called with the job at first and
        whenever its state has changed. A suspended job has not ended. Raises StillRunning, a
        TimeoutError, and BadInput if the job's `keepstep launch` was interrupted.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        current = self._as_job(job)
        previous_state = ""
        pause_s = POLL_S
        while True:
            self._require_progress(current)
            if on_change is not None and current["state"] != previous_state:
                on_change(current)
            previous_state = current["state"]
            if previous_state in FINAL:
                return current
            left_s = pause_s if deadline is None else deadline - time.monotonic()
            if timeout is not None and left_s <= 0:
                raise StillRunning(current, timeout)
            time.sleep(min(pause_s, left_s))
            try:
                current = self.get(current["id"])
                pause_s = POLL_S
            except ServerDown as error:
                pause_s = error.after_s

    def _require_progress(self, job: Job) -> None:
        if self.is_read_only and job["state"] not in FINAL:
            raise BadInput(f"{job['id']} is not running: {job['message']}")

    def cancel(self, job: str, grace_s: float | None = None, force: bool = False) -> Job:
        """Request cancellation and return the job.

        ``wait`` returns once all its processes have ended.

        ``grace_s``: seconds between SIGTERM and SIGKILL, 0 to 3600; None: the spec's. ``force``:
        send SIGKILL at once, and do not save the newest state as a checkpoint.
        """
        return self._post_action(job, "cancel", {"grace_s": grace_s, "force": force})

    def suspend(self, job: str) -> Job:
        """Request that a job saves its state and frees its nodes until you resume it."""
        return self._post_action(job, "suspend")

    def resume(self, job: str) -> Job:
        """Put a suspended job back into the queue. It continues from its newest checkpoint."""
        return self._post_action(job, "resume")

    def change(self, job: str, changes: Mapping[str, Any]) -> Job:
        """Change an active job, such as ``{"priority": 70, "secrets.HF_TOKEN": token}``.

        The other fields are the budgets under ``restart``, ``timeouts.run_hours``, ``max_cost`` (a
        job that the old one has suspended resumes), and ``preemptible`` (only True, so that the job
        may borrow GPUs). None removes a limit. If one change is refused, none is made.
        """
        return cast(
            "Job", self._server.post(_job_path(job), {"set": dict(changes)}, idempotent=True)
        )

    def _post_action(self, job: str, verb: str, body: dict[str, Any] | None = None) -> Job:
        return cast("Job", self._server.post(_job_path(job, verb), body, idempotent=True))

    def delete(self, job_id: str) -> None:
        """Delete an ended job by its id, with its checkpoints, logs and history.

        It cannot be undone.
        """
        if self._run is not None and find_live_server(self._run) is None:
            self._run.delete_job(job_id)
        else:
            self._server.delete(_job_path(job_id))

    def delete_checkpoints(self, job_id: str) -> None:
        """Delete an ended job's checkpoints, except pinned ones. It cannot be undone."""
        self._server.delete(_job_path(job_id, "checkpoints"), timeout=None)

    def drill(self, job: str, fault: str, rank: int = 0) -> Drill:
        """Inject a real fault into a running job, to see it recover.

        ``fault``: kill, stop, hang, oom, exit, agent, gpu or corrupt_checkpoint. ``rank``: the rank
        to hit.
        """
        return cast(
            "Drill", self._server.post(_job_path(job, "drills"), {"fault": fault, "rank": rank})
        )

    # All jobs with a label

    def wait_all(
        self,
        labels: Sequence[str],
        timeout: float | None = None,
        on_change: Callable[[Job], None] | None = None,
        project: str | None = None,
    ) -> Sequence[Job]:
        """Wait for the end of all jobs with these labels ``name=value``. Return them, newest first.

        ``on_change`` is called with the job that it waits for, whenever that or its state changes.
        Otherwise it works like ``wait``. Raises BadInput if no job has the labels.
        """
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        query = {"label": [*labels], "project": project, "active_first": True, "limit": 1}
        first_jobs = self._server.get("/jobs", **query)["items"]
        reported = None
        while first_jobs:
            job = first_jobs[0]
            try:
                if job["state"] in FINAL:
                    return self.list(labels=labels, project=project)
                self._require_progress(job)
                if on_change and reported != (job["id"], job["state"]):
                    on_change(job)
                reported = job["id"], job["state"]
                if timeout is not None and time.monotonic() >= deadline:
                    raise StillRunning(job, timeout)
                time.sleep(POLL_S)
                first_jobs = self._server.get("/jobs", **query)["items"]
            except ServerDown as error:
                time.sleep(error.after_s)
        raise BadInput(
            f"no job has {' and '.join(labels)}; `keepstep ls` lists them", field="label"
        )

    def cancel_all(
        self,
        labels: Sequence[str],
        grace_s: float | None = None,
        force: bool = False,
        project: str | None = None,
    ) -> Sequence[str]:
        """Cancel all active jobs with these labels at the same moment, and return their ids.

        ``project`` is needed only if several have such jobs. Other arguments as for ``cancel``.
        """
        query = {"label": [*labels], "project": project or ""}
        body = {"grace_s": grace_s, "force": force}
        answer = self._server.post("/jobs/cancel", body, idempotent=True, params=query)
        return [*answer["job_ids"]]

    def delete_all(self, labels: Sequence[str], project: str | None = None) -> Sequence[str]:
        """Delete all jobs with these labels, and return their ids. All must have ended."""
        answer = self._server.delete("/jobs", timeout=None, label=[*labels], project=project)
        return [*answer["job_ids"]]

    def rank(
        self, jobs: Sequence[Job], metric: str, maximize: bool | None = None
    ) -> Sequence[RankedJob]:
        """Return a pair (job, score) for each of ``jobs``, the best first.

        A score is the job's last value of ``metric``. Jobs that have not succeeded come after the
        others. The last ones have the score None: their value is missing, or it or the loss is NaN.
        Raises BadInput if ``maximize`` is left out for a metric that is not a loss.
        """
        if maximize is None and not is_loss(metric):
            raise BadInput(
                f"is required, because {metric} is not a loss; pass True or False", field="maximize"
            )
        scored = (RankedJob(job, read_score(job, metric, self.metric_values)) for job in jobs)
        return sort_by_score(scored, bool(maximize))

    # Inside a running job

    def stacks(self, job: str) -> Sequence[Stack]:
        """Return what the ranks do now. Ranks with equal stacks share one item."""
        return [*self._server.iter_items(_job_path(job, "stacks"))]

    def exec(
        self,
        job: str,
        command: Sequence[str] = (),
        rank: int = 0,
        terminal: Mapping[str, Any] | None = None,
        port: int | None = None,
    ) -> ExecHandle:
        """Return a command to run beside a rank, in a ``with`` block.

        ``command``: empty for a shell. ``terminal``: rows and columns. ``port``: instead of a
        command, open the tunnel that `keepstep port-forward` uses.
        """
        transport = self._server
        path = _job_path(job, "execs")
        terminal_size = dict(terminal) if terminal else terminal
        opened = transport.post(
            path, {"rank": rank, "command": [*command], "terminal": terminal_size, "port": port}
        )
        return ExecHandle(
            transport, _job_path(opened["job_id"], "execs", opened["id"]), opened["job_id"]
        )

    # Checkpoints

    def checkpoints(self, job: str) -> Sequence[Checkpoint]:
        """Return the checkpoints of a job, newest first."""
        return self._list_all(job, "checkpoints")

    def save_checkpoint(self, job: str) -> Checkpoint:
        """Let a running job save a checkpoint now. Return it once it is stored."""
        return cast("Checkpoint", self._server.post(_job_path(job, "checkpoints"), timeout=None))

    def verify_checkpoint(self, job: str, step: CheckpointStep) -> Checkpoint:
        """Read every byte of a checkpoint, which may take minutes, and return it.

        Its ``problem`` is None if it is valid.
        """
        return self._post_checkpoint_action(job, step, "verify")

    def pin_checkpoint(self, job: str, step: CheckpointStep) -> Checkpoint:
        """Keep a checkpoint from being removed as an old one."""
        return self._post_checkpoint_action(job, step, "pin")

    def unpin_checkpoint(self, job: str, step: CheckpointStep) -> Checkpoint:
        """Let a checkpoint be removed when it is old."""
        return self._post_checkpoint_action(job, step, "unpin")

    def _post_checkpoint_action(self, job: str, step: CheckpointStep, verb: str) -> Checkpoint:
        return cast(
            "Checkpoint",
            self._server.post(_job_path(job, "checkpoints", str(step), verb), timeout=None),
        )

    def download_checkpoint(
        self, job: str, step: CheckpointStep, target: Path | str | None = None
    ) -> Path:
        """Download a checkpoint, a tar of its safetensors files and manifest, and return the file.

        ``target``: a file or a folder; None: JOB-step-STEP.tar in the current folder. Every byte is
        verified on the way. Raises ServerDown, and leaves no file, if one is damaged.
        """
        # The file's name needs the step as a number.
        if step == "latest":
            step = self._server.get(_job_path(job, "checkpoints", step))["step"]
        default_name = f"{job.replace('/', '_')}-step-{step}.tar"
        file = choose_output_file(target or "", default_name)
        file.parent.mkdir(parents=True, exist_ok=True)
        partial_file = file.with_name(f".{file.name}.part")
        # In a shared folder, a job could guess this name and plant a link to one of our files. So
        # remove whatever is there, and create the file exclusively.
        partial_file.unlink(missing_ok=True)
        try:
            with partial_file.open("xb") as into:
                self.read_checkpoint(job, step, into)
            os.replace(partial_file, file)
        finally:
            partial_file.unlink(missing_ok=True)
        return file

    def read_checkpoint(self, job: str, step: CheckpointStep, into: IO[bytes]) -> None:
        """Write what ``download_checkpoint`` downloads into an open file."""
        into.writelines(self._server.download(_job_path(job, "checkpoints", str(step), "download")))

    def export_checkpoint(
        self,
        job: str,
        target: Path | str,
        step: CheckpointStep | None = None,
        *,
        part: str = "model",
        format: str = "safetensors",
        stage: int | None = None,
        rank: int | None = None,
    ) -> ExportResult:
        """Write one part of a checkpoint as "safetensors", "pretrained", "peft" or "dcp".

        Return the path, the step and any warnings.

        ``step``: None means the newest that is neither damaged nor ruined by NaN. ``stage``,
        ``rank``: as in ``keepstep.load``. Only the part is read and sent. But "dcp" needs PyTorch,
        so it downloads the whole checkpoint beside ``target`` for a while. Raises BadInput, and the
        errors of ``download_checkpoint``.
        """
        from keepstep.client.checkpoint_export import export_download, unpack_export
        from keepstep.snapshot.checkpoints.export_formats import ExportOptions

        job = self.get(job)["id"]  # a name may soon mean another job
        step = "latest" if step is None else step
        newest = self.checkpoints(job)[:1] if step == "latest" else []
        options = ExportOptions(part, format, stage, rank)
        path = _job_path(job, "checkpoints", str(step), "export")
        try:
            if format == "dcp":
                download = partial(self.download_checkpoint, job, step)
                result = export_download(download, target, options)
            else:
                result = unpack_export(
                    self._server.download(path, **vars(options)), target, options
                )
        except ServerDown as error:
            # The server breaks a download off at a damaged file, which looks like an outage.
            text = (
                f"{error.what}; if this happens again, check for damage with `keepstep "
                f"job checkpoints verify {job} {step}`"
            )
            raise ServerDown(text, error.nothing_listens) from error
        if newest and (newest[0]["problem"] or newest[0]["ruined"]):
            result["warnings"].append(
                f"step {newest[0]['step']} is damaged or ruined by NaN, "
                f"so you get step {result['step']}"
            )
        return result

    # Costs

    def ledger(self, job: str) -> Ledger:
        """Return where a job's time and money went."""
        return cast("Ledger", self._server.get(_job_path(job, "ledger")))

    def usage(
        self,
        group_by: str = "job",
        since: str | None = None,
        until: str | None = None,
        limit: int = PAGE,
    ) -> UsageReport:
        """Sum up the usage of all jobs, and return up to ``limit`` groups.

        ``group_by``: "job", "project", "user", "day" or "label:NAME". ``since`` and ``until`` (not
        included): dates or full hours in UTC, such as "2026-03-01".
        """
        query = {"group_by": group_by, "from": since, "to": until}
        return cast("UsageReport", self._get_report("/usage", limit, query))

    def storage(
        self,
        job: str | None = None,
        *,
        project: str | None = None,
        user: str | None = None,
        state: str | None = None,
        labels: Sequence[str] = (),
        older_than_days: float | None = None,
        limit: int = PAGE,
    ) -> StorageReport:
        """Return what up to ``limit`` jobs hold in storage, the largest first, and each project.

        The other arguments choose jobs. ``older_than_days`` counts from a job's end.
        """
        query = {"job": job, "project": project, "user": user, "state": state, "label": [*labels]}
        report = self._get_report("/storage", limit, query | {"older_than_days": older_than_days})
        return cast("StorageReport", report)

    def _get_report(self, path: str, limit: int, query: Mapping[str, Any]) -> Any:
        report = self._server.get(path, limit=min(limit, PAGE), **query)
        while report["next_cursor"] is not None and len(report["items"]) < limit:
            missing_count = limit - len(report["items"])
            page = self._server.get(
                path, limit=min(missing_count, PAGE), cursor=report["next_cursor"], **query
            )
            # Each page has the totals of all, so only the items need joining.
            report = page | {"items": report["items"] + page["items"]}
        return report

    # Files

    def files(self, job: str, path: str = "") -> Sequence[File]:
        """Return a job's outputs and the files that it has saved, sorted by path.

        ``path``: only this file or folder.
        """
        # The server walks the whole folder for each page.
        return [*self._server.iter_items(_job_path(job, "files"), path=path, limit=50_000)]

    def download(
        self,
        job: str,
        what: str | None,
        folder: Path | str,
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> dict[Path, File]:
        """Download and verify files into ``folder``, and return them by their new path.

        ``what``: the name of an output, a path from ``files``, or None for all outputs.
        ``progress`` gets the bytes done and the bytes in all. Call it again to continue after an
        interruption.
        """
        from keepstep.client.download import FileDownloader, choose_files

        fetched_job = self.get(job)
        job_id = fetched_job["id"]
        outputs = [*fetched_job["spec"].get("outputs", ())]
        chosen = choose_files(job_id, what, outputs, lambda path: self.files(job_id, path))
        total_bytes = sum(file["bytes"] for file in chosen.values())
        folder = Path(folder)
        # By default the folder is named after the job. The job can guess that name and plant a
        # link there, so only the parent counts as the user's choice.
        trusted_folder = folder.parent if folder.name == job_id else folder
        downloader = FileDownloader(
            transport=lambda: self._server,
            route=_job_path(job_id, "files"),
            progress=lambda done_bytes: progress(done_bytes, total_bytes),
            trusted_folder=trusted_folder,
        )
        return downloader.fetch_all({folder / path: file for path, file in chosen.items()})


def _read_job(job: Mapping[str, Any] | Path | str | LoadedJobSpec) -> LoadedJobSpec:
    from keepstep.client.submission import job_file

    return job if isinstance(job, job_file.LoadedJobSpec) else job_file.read_job_file(job)


def _job_path(job: str, *segments: str) -> str:
    """Return the URL path of a job, with special characters escaped.

    Raises ApiError for "", "." and "..". No job has such a name, and the URL would lead to another
    route, so we build the server's "not found" error ourselves.
    """
    if job in ("", ".", ".."):
        detail = f"no job has the id or name {job!r}; `keepstep ls` lists them"
        raise ApiError(
            {"title": "Not found", "status": 404, "code": "job_not_found", "detail": detail}
        )
    return "/".join(["/jobs", quote(job, safe=""), *segments])
