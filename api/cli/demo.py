"""`keepstep demo`: trains a real model, kills one of its processes with SIGKILL, plays a fatal
GPU fault on one of its nodes, and proves that both recoveries were exact.

It then trains the same model without faults. The demo fails unless both runs end with identical
weights, bit for bit.
"""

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

from api.cli.temporary_server import (
    TemporaryServerError,
    find_job_problem,
    follow_job,
    temporary_server,
    time_limit,
)
from keepstep.cli.show import escape_controls, raw_stream
from keepstep.client.client import Client
from keepstep.client.submission import job_file
from keepstep.common.formatting import format_quantity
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
POLL_S = 0.25
PRINT_EVERY_STEPS = 50
UNWRAPPED_COLUMNS = 10_000  # so that Rich breaks no lines in a file or pipe
STEP_LINE = re.compile(r"step=(\d+) loss=([\d.]+)")
RESULT = re.compile(r"weights=([0-9a-f]{64})(.*)", re.DOTALL)  # then come the model's answers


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
    submit = f"keepstep submit -f {EXAMPLE.parent.name}/{EXAMPLE.name}"
    job_id = _submit(client, "interrupted", steps, has_faults=True)
    console.print(
        f"[bold]2.[/] {submit}\n"
        f"   {job_id}: learns from Python's manual where words end (DDP, 2 nodes)"
    )
    faults = _Faults(client, console, job_id, kill_at=max(1, steps // 6))
    interrupted = _train(client, console, job_id, steps, faults)
    job_id = _submit(client, "uninterrupted", steps, has_faults=False)
    console.print(f"[bold]7.[/] {submit}\n   {job_id}: the same job without faults")
    uninterrupted = _train(client, console, job_id, steps, faults=None)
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


def _submit(client: Client, name: str, steps: int, has_faults: bool) -> str:
    """Submit the example, and return the job's id."""
    command = ["python", "train.py", "--steps", str(steps)]
    if has_faults:
        command += ["--min-step-seconds", f"{MIN_TRAINING_S / steps:.3f}"]
    resources = {"spare_nodes": SPARE_NODES if has_faults else 0}
    # Submit a copy, because git refuses to list a checkout that belongs to another user.
    with tempfile.TemporaryDirectory(prefix="keepstep-demo-") as folder:
        shutil.copy(EXAMPLE.with_name("train.py"), folder)
        example = job_file.read_job_file(Path(shutil.copy(EXAMPLE, folder)))
        spec = example.spec | {
            "name": name,
            "command": command,
            "resources": example.spec["resources"] | resources,
            "success": {"steps": steps},
        }
        return client.submit(replace(example, spec=spec))["id"]


def _train(
    client: Client, console: Console, job_id: str, steps: int, faults: _Faults | None
) -> DemoResult:
    """Show the job's progress until it ends. Raises DemoError if it fails or skips a step."""
    columns = (
        TextColumn("   step"),
        MofNCompleteColumn(),
        BarColumn(),
        TextColumn("loss {task.fields[loss]}"),
    )
    logged_steps: list[int] = []
    with Progress(
        *columns, console=console, transient=True, disable=not console.is_terminal
    ) as progress:
        task = progress.add_task("", total=steps, loss="-")
        for job in follow_job(client, job_id, POLL_S):
            log = client.logs(job_id, rank=0) if job["started_at"] else ""
            for number, loss in STEP_LINE.findall(log)[len(logged_steps) :]:
                logged_steps.append(step := int(number))
                progress.update(task, completed=step, loss=loss)
                if step % PRINT_EVERY_STEPS == 0 or step == 1:
                    console.print(f"   step {step:4d}   loss {loss}")
            if faults and logged_steps:
                faults.advance(logged_steps[-1], is_running=job["state"] == "RUNNING")
    if problem := find_job_problem(job):
        raise DemoError(problem)
    if missing := sorted(set(range(1, steps + 1)) - set(logged_steps)):
        raise DemoError(f"the job's log lacks steps {missing[:10]}")
    result = RESULT.search(log)
    return DemoResult(
        weights=result[1] if result else None,
        text=result[2].strip() if result else "",
        repeated_steps=len(logged_steps) - steps,
        incidents=client.incidents(job_id),
    )


@dataclass
class _Faults:
    """Kills a rank after the step ``kill_at``. After that recovery, its node gets a GPU fault."""

    client: Client
    console: Console
    job_id: str
    kill_at: int
    caused: int = 0
    recovered: int = 0

    def advance(self, step: int, is_running: bool) -> None:
        """Show each new recovery, and cause the next fault when it is time."""
        if self.recovered < self.caused:
            self._show_recoveries()
        if is_running and self.caused == 0 and step >= self.kill_at:
            self._kill(step)
        elif is_running and self.caused == 1 and self.recovered:
            self._fail_gpu()

    def _kill(self, step: int) -> None:
        victim = next(
            rank for rank in self.client.ranks(self.job_id) if rank["rank"] == VICTIM_RANK
        )
        assert victim["pid"] is not None
        os.kill(victim["pid"], signal.SIGKILL)
        self.caused += 1
        self.console.print(
            f"[bold]3.[/] [red]kill -9 {victim['pid']}[/]   (rank {VICTIM_RANK}, at step {step})"
        )

    def _fail_gpu(self) -> None:
        drill = self.client.drill(self.job_id, "gpu", VICTIM_RANK)
        self.caused += 1
        self.console.print(
            f"[bold]5.[/] [red]keepstep drill {self.job_id} gpu --rank {VICTIM_RANK}[/]\n"
            f"   {escape_markup(drill['message'])}"
        )

    def _show_recoveries(self) -> None:
        """Print each new incident, once the job has recovered from it and verified its resume."""
        incidents = sorted(self.client.incidents(self.job_id), key=lambda one: one["at"])
        for incident in incidents[self.recovered :]:
            seconds = incident["recovery_seconds"]
            if seconds is None or not incident["verification"]:
                return
            self.recovered += 1
            section_number = 6 if incident["drill"] else 4
            phases = ", ".join(f"{name} {ms:.0f}" for name, ms in incident["phases_ms"].items())
            lost_steps = _format_steps(incident["lost_steps"])
            color = "green" if incident["verification"] == "exact" else "yellow"
            self.console.print(
                f"[bold]{section_number}.[/] [green]recovered in {seconds:.2f} s[/], "
                f"{lost_steps} lost, state from {incident['restored_from']}\n"
                f"   {escape_markup(incident['message'])}\n"
                f"   phases in ms: {phases}\n"
                f"   [{color}]verification: {incident['verification']}[/]\n"
                f"   {escape_markup(incident['verification_detail'])}"
            )


def escape_markup(text: str) -> str:
    """Escape control characters and Rich markup in text from jobs and programs."""
    return markup.escape(escape_controls(text))


def _format_steps(count: int | None) -> str:
    return "an unknown number of steps" if count is None else format_quantity(count, "step")
