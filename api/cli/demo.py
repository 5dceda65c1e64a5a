"""`keepstep demo`: trains a real model, kills one of its processes with SIGKILL, plays a fatal
GPU fault on one of its nodes, and proves that both recoveries were exact.

It then trains the same model without faults. The demo fails unless both runs end with identical
weights, bit for bit.
"""

from __future__ import annotations

import os
import re
import select
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from rich import markup
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from api.cli.temporary_server import TemporaryServerError, temporary_server, time_limit
from keepstep.cli.output.terminal import escape_controls, raw_stream
from keepstep.client.client import Client
from keepstep.client.submission import job_file
from keepstep.client.transport import StreamEvent
from keepstep.schemas import Incident

# The wheel has its own copy. In a checkout, the example lies at the top.
EXAMPLE = next(
    path
    for up in (0, 2)
    if (path := Path(__file__).parents[up] / "examples" / "word_spaces" / "job.yaml").is_file()
)
NODES = 2  # that train
SPARE_NODES = 1
VICTIM_RANK = 1
TIME_LIMIT_S = 300
MIN_TRAINING_S = 15.0  # on a fast machine, the run would end before its GPU fault is reported
PAGE_WAIT_S = 30 * 60  # for a person who looks at the web page
PRINT_EVERY_STEPS = 50
UNWRAPPED_COLUMNS = 10_000  # so that Rich breaks no lines in a file or pipe
STEP_LINE = re.compile(r"step=(\d+) loss=([\d.]+)")
WEIGHTS_LINE = re.compile(r"weights=([0-9a-f]{64})")


class DemoError(Exception):
    """The demo did not prove an exact recovery; the text says why."""


def run_demo(wait: bool | None, steps: int) -> int:
    """Run the demo on a temporary server.

    Return the exit code: 0 if the recovery was exact, 1 if not, 130 after Ctrl-C before the
    result.

    ``wait``: keep the server running at the end, to show the web page; None: only for a person at a
    terminal.
    ``steps``: how many steps each run trains.
    """
    console = Console(
        file=raw_stream(sys.stdout),
        highlight=False,
        width=None if sys.stdout.isatty() else UNWRAPPED_COLUMNS,
    )
    nodes = str(NODES + SPARE_NODES)
    console.print(
        f"[bold]1.[/] keepstep up --nodes {nodes}   (SQLite, Ray with local nodes, "
        "control loop, API)"
    )
    started = time.monotonic()
    folder = Path(tempfile.mkdtemp(prefix="keepstep-demo-"))
    try:
        with time_limit(TIME_LIMIT_S), temporary_server(folder, "--nodes", nodes) as client:
            console.print(
                f"   listens at {client.address} after {time.monotonic() - started:.1f} s"
            )
            _run_and_compare(client, console, steps)
            if wait is None:
                wait = _is_interactive()
            if wait:
                _show_page(client, console, folder)
            else:
                console.print("To see such a run in your browser, use `keepstep demo --wait`.")
        return 0
    except (DemoError, TemporaryServerError, TimeoutError) as error:
        console.print(f"[red]the demo failed:[/] {escape_markup(str(error))}")
        return 1
    except KeyboardInterrupt:
        console.print("stopped; nothing keeps running")
        return 130


def _is_interactive() -> bool:
    """Return whether a person can press Enter. Some CI systems have a terminal too."""
    try:
        if not sys.stdout.isatty() or os.environ.get("CI"):
            return False
        # Only the terminal's foreground process group gets its input.
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:  # the input is not a terminal
        return False


def _show_page(client: Client, console: Console, folder: Path) -> None:
    """Print the address of the run, and wait for Enter, a signal or ``PAGE_WAIT_S``."""
    signal.alarm(0)  # cancel the demo's time limit
    # "interrupted" is the name of the job with the faults.
    link = client.login_link(f"/jobs/{client.get('interrupted')['id']}")
    # A closed terminal must end the wait, but would no longer count as a terminal. So ask now.
    stdin_is_terminal = os.isatty(0)
    with suppress(KeyboardInterrupt, OSError):
        console.print(
            "\n[bold]9.[/] See the run, its loss curve and the faults in your browser:\n"
            f"\n   {link}\n"
            "\n   The link signs you in once, within 5 minutes. "
            f"After that, use the token in {escape_markup(str(folder / 'token'))}.\n"
            "   Press Enter to stop the server and delete the run. "
            f"Otherwise that happens in {PAGE_WAIT_S // 60} minutes.",
            soft_wrap=True,
        )
        readable, _, _ = select.select([0], [], [], PAGE_WAIT_S)
        is_end_of_input = bool(readable) and not os.read(0, 1024)
        if is_end_of_input and not stdin_is_terminal:
            # A script may give us no input at all. That is not an Enter, so keep serving the page.
            time.sleep(PAGE_WAIT_S)


@dataclass(frozen=True)
class DemoResult:
    """The result of one training run: the hash of its weights, the model's answers, repeated
    steps and incidents.
    """

    weights: str | None
    text: str
    repeated_steps: int
    incidents: Sequence[Incident]


def require_equal(interrupted: DemoResult, uninterrupted: DemoResult) -> None:
    """Raise DemoError unless the first run recovered from both faults, the second had no failure,
    and their weights are equal.
    """
    recovered = {i["drill"] for i in interrupted.incidents if i["recovery_seconds"] is not None}
    if None not in recovered:
        raise DemoError("the job has no recovered incident, although a rank was killed")
    if "gpu" not in recovered:
        raise DemoError("the job has not recovered from a GPU fault")
    for incident in interrupted.incidents:
        # "verification" is the result of KeepStep's own check that the resume was exact.
        if incident["verification"] == "differs":
            raise DemoError(f"the resume differs: {incident['verification_detail']}")
    if uninterrupted.incidents:
        raise DemoError(
            f"the run without faults failed too: {uninterrupted.incidents[0]['message']}"
        )
    if interrupted.weights is None or uninterrupted.weights is None:
        raise DemoError("a run ended without printing the hash of its weights")
    if interrupted.weights != uninterrupted.weights:
        raise DemoError(
            f"the weights differ: {interrupted.weights} with the faults, "
            f"{uninterrupted.weights} without them"
        )


def _run_and_compare(client: Client, console: Console, steps: int) -> None:
    """Train with faults and without, and print the result. Raises DemoError if they differ."""
    interrupted = _DemoTraining(
        client, console, "interrupted", steps, kill_at=max(1, steps // 6)
    ).follow()
    uninterrupted = _DemoTraining(client, console, "uninterrupted", steps, kill_at=None).follow()
    require_equal(interrupted, uninterrupted)
    recovery_s = sum(i["recovery_seconds"] or 0.0 for i in interrupted.incidents)
    console.print(
        "[bold]8.[/] The model puts the spaces back into sentences that it has never seen:\n"
    )
    console.print(escape_controls(interrupted.text), style="cyan", markup=False)
    console.print(
        "\nThe SHA-256 of its weights:\n"
        f"  interrupted    {interrupted.weights}\n  uninterrupted  {uninterrupted.weights}",
        soft_wrap=True,
    )
    console.print(
        f"\n[bold green]EQUAL, bit for bit.[/] The two faults cost {recovery_s:.2f} s and repeated "
        f"{_format_steps(interrupted.repeated_steps)}. KeepStep recovered on its own."
    )


class _DemoTraining:
    """Runs the example and shows its progress.

    Kills rank 1 when step ``kill_at`` is done, if given. After that recovery, its node
    gets the GPU fault.
    """

    def __init__(
        self,
        client: Client,
        console: Console,
        name: str,
        steps: int,
        kill_at: int | None,
    ) -> None:
        self._client = client
        self._console = console
        self._name = name
        self._kill_at = kill_at
        self._total_steps = steps
        self._job_id = ""
        self._logged_steps: list[int] = []
        self._has_killed = False
        self._has_failed_gpu = False
        self._recoveries_shown = 0
        self._weights_hash: str | None = None
        self._result_lines: list[str] = []

    def follow(self) -> DemoResult:
        """Submit the job, show its progress until it ends, and return its result."""
        self._job_id = self._submit()
        # The demo numbers its sections. The faults and their recoveries come between these two.
        if self._kill_at:
            section_number = "2"
            description = "learns from Python's manual where words end (DDP, 2 nodes)"
        else:
            section_number = "7"
            description = "the same job without faults"
        self._console.print(
            f"[bold]{section_number}.[/] keepstep submit -f {EXAMPLE.parent.name}/{EXAMPLE.name}\n"
            f"   {self._job_id}: {description}"
        )
        columns = (
            TextColumn("   step"),
            MofNCompleteColumn(),
            BarColumn(),
            TextColumn("loss {task.fields[loss]}"),
        )
        with Progress(
            *columns, console=self._console, transient=True, disable=not self._console.is_terminal
        ) as progress:
            task = progress.add_task("", total=self._total_steps, loss="-")
            for event in self._client.follow_logs(self._job_id, rank=0):
                if event.kind != "log":
                    continue
                text = event.data["text"]
                if step_match := STEP_LINE.search(text):
                    step = int(step_match[1])
                    loss = step_match[2]
                    progress.update(task, completed=step, loss=loss)
                    self._on_step(step, loss, event)
                elif self._logged_steps:
                    # The script prints its result after its last step. So collect the lines after
                    # each step; ``_on_step`` discards them if another step follows.
                    self._read_result(text)
        return self._collect_result()

    def _submit(self) -> str:
        """Submit the example with this run's name, steps and GPUs, and return the job's id."""
        command = ["python", "train.py", "--steps", str(self._total_steps)]
        if self._kill_at:
            command += ["--min-step-seconds", f"{MIN_TRAINING_S / self._total_steps:.3f}"]
        resources = {"spare_nodes": SPARE_NODES if self._kill_at else 0}
        # Submit a copy, because git refuses to list a checkout that belongs to another user.
        with tempfile.TemporaryDirectory(prefix="keepstep-demo-") as folder:
            shutil.copy(EXAMPLE.with_name("train.py"), folder)
            example = job_file.read_job_file(Path(shutil.copy(EXAMPLE, folder)))
            spec = example.spec | {
                "name": self._name,
                "command": command,
                "resources": example.spec["resources"] | resources,
                "success": {"steps": self._total_steps},
            }
            return self._client.submit(replace(example, spec=spec))["id"]

    def _on_step(self, step: int, loss: str, event: StreamEvent) -> None:
        """Record and print a step. Cause each fault when it is time, and show its recovery.

        The event's generation counts how often the ranks have restarted.
        """
        self._logged_steps.append(step)
        # Only the output after the last step is the result.
        self._weights_hash = None
        self._result_lines.clear()
        if step % PRINT_EVERY_STEPS == 0 or step == 1:
            self._console.print(
                f"   step {step:4d}   loss {loss}   generation {event.data['generation']}"
            )
        if self._kill_at is not None and not self._has_killed and step >= self._kill_at:
            self._kill(step)
        elif self._has_killed and event.data["generation"] > self._recoveries_shown:
            self._show_recoveries()
            if self._recoveries_shown and not self._has_failed_gpu:
                self._fail_gpu()

    def _read_result(self, text: str) -> None:
        """Keep a line that follows the last step: the weights' hash, or the model's answers."""
        weights_match = WEIGHTS_LINE.search(text)
        if weights_match:
            self._weights_hash = weights_match[1]
        else:
            self._result_lines.append(text)

    def _kill(self, step: int) -> None:
        victim = next(
            rank for rank in self._client.ranks(self._job_id) if rank["rank"] == VICTIM_RANK
        )
        assert victim["pid"] is not None
        os.kill(victim["pid"], signal.SIGKILL)
        self._has_killed = True
        self._console.print(
            f"[bold]3.[/] [red]kill -9 {victim['pid']}[/]   (rank {VICTIM_RANK}, "
            f"at step {step} of {self._total_steps})"
        )

    def _fail_gpu(self) -> None:
        drill = self._client.drill(self._job_id, "gpu", VICTIM_RANK)
        self._has_failed_gpu = True
        self._console.print(
            f"[bold]5.[/] [red]keepstep drill {self._job_id} gpu --rank {VICTIM_RANK}[/]\n"
            f"   {escape_markup(drill['message'])}"
        )

    def _show_recoveries(self) -> None:
        """Print each new incident, once the job has recovered from it and verified its resume."""
        incidents = sorted(self._client.incidents(self._job_id), key=lambda one: one["at"])
        for incident in incidents[self._recoveries_shown :]:
            seconds = incident["recovery_seconds"]
            if seconds is None or not incident["verification"]:
                return
            self._recoveries_shown += 1
            section_number = 6 if incident["drill"] else 4
            phases = ", ".join(f"{name} {ms:.0f}" for name, ms in incident["phases_ms"].items())
            lost_steps = _format_steps(incident["lost_steps"])
            self._console.print(
                f"[bold]{section_number}.[/] [green]recovered in {seconds:.2f} s[/], "
                f"{lost_steps} lost, state from {incident['restored_from']}\n"
                f"   {escape_markup(incident['message'])}\n"
                f"   phases in ms: {phases}"
            )
            self._show_verification(incident)

    def _show_verification(self, incident: Incident) -> None:
        color = "green" if incident["verification"] == "exact" else "yellow"
        self._console.print(f"   [{color}]verification: {incident['verification']}[/]")
        self._console.print(f"   {escape_markup(incident['verification_detail'])}")

    def _collect_result(self) -> DemoResult:
        """Return the result of the ended job. Raises DemoError if it failed or skipped a step."""
        job = self._client.get(self._job_id)
        if job["state"] != "SUCCEEDED":
            raise DemoError(f"the job ended as {job['state']}: {job['message']}")
        # The incident may have been incomplete until the last step.
        if self._has_killed:
            self._show_recoveries()
        missing = sorted(set(range(1, self._total_steps + 1)) - set(self._logged_steps))
        if missing:
            raise DemoError(f"the job's log lacks steps {missing[:10]}")
        return DemoResult(
            weights=self._weights_hash,
            text="".join(self._result_lines).strip(),
            repeated_steps=len(self._logged_steps) - self._total_steps,
            incidents=self._client.incidents(self._job_id),
        )


def escape_markup(text: str) -> str:
    """Escape control characters and Rich markup in text from jobs and programs."""
    return markup.escape(escape_controls(text))


def _format_steps(count: int | None) -> str:
    if count is None:
        return "an unknown number of steps"
    return "1 step" if count == 1 else f"{count} steps"
