"""stacks, exec, port-forward: a look into a running job."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import threading
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.client.errors import BadInput, ClientError

if TYPE_CHECKING:
    from keepstep.client.execs import ExecHandle


def stacks(job: JobRef, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Show what every rank does now, as Python stacks. Ranks with equal stacks appear together. The
    job does not pause.
    """
    rank_stacks = connect(state_dir, job=job).stacks(job)
    if as_json:
        show.print_json_items(rank_stacks)
    else:
        print(
            "\n\n".join(
                f"{_format_ranks(stack['ranks'])}\n{stack['text']}" for stack in rank_stacks
            )
        )


def _format_ranks(numbers: list[int]) -> str:
    """Format sorted ranks with ranges, such as "ranks 0-2, 5"."""
    runs: list[list[int]] = []
    for number in numbers:
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    ranges = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]
    noun = "ranks" if len(numbers) > 1 else "rank"
    return f"{noun} {', '.join(ranges)}"


def exec_command(
    job: JobRef,
    command: Annotated[
        list[str] | None,
        typer.Argument(
            help=(
                "Program and arguments. Put `--` first if it shares an option with `exec`. "
                "Default: a shell."
            )
        ),
    ] = None,
    rank: Annotated[
        int, typer.Option(min=0, help="The rank whose node and variables the command gets.")
    ] = 0,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Run a command or a shell inside a running job, with its Python, variables, GPUs and working
    directory.

    The command gets a terminal if your input and output are one, except on Windows. Otherwise,
    Ctrl-C interrupts it, and a second Ctrl-C kills it. When it ends or you leave, KeepStep kills
    all that it has started. The exit code is the command's, or 2 if KeepStep has an error.
    """
    # Windows has no termios.
    is_interactive = find_spec("termios") and os.isatty(0) and sys.stdout.isatty()
    terminal = _window_size() if is_interactive and not as_json else None
    # Pass our TERM on only if the server accepts its form.
    if terminal and re.fullmatch(r"[A-Za-z0-9.+_-]{1,100}", os.environ.get("TERM", "")):
        terminal["term"] = os.environ["TERM"]
    with (
        connect(state_dir, job=job).exec(job, command or (), rank, terminal) as running,
        _attach_terminal(running, terminal is not None),
    ):
        # Reading our input blocks, so it gets a thread, while this one prints the output.
        threading.Thread(target=_send_input, args=(running,), daemon=True).start()
        for piece in running.output():
            if as_json:
                show.print_json(piece)
            else:
                sys.stdout.buffer.write(b64decode(piece["stdout"]))
                sys.stderr.buffer.write(b64decode(piece["stderr"]))
            sys.stdout.flush()
            sys.stderr.flush()
    raise typer.Exit(piece["exit_code"] or 0)  # the last piece has it


def _window_size() -> dict[str, Any]:
    columns, rows = os.get_terminal_size(0)
    return {"rows": rows, "columns": columns}


def _send_input(running: ExecHandle) -> None:
    """Pass our standard input to the command until it ends."""
    with suppress(ClientError):  # the reader of the output reports it
        with suppress(OSError):
            while data := os.read(0, 1 << 16):
                running.write(data)
        running.close_input()


@contextmanager
def _attach_terminal(running: ExecHandle, has_terminal: bool) -> Iterator[None]:
    """Pass Ctrl-C to the command during the block, and leave it on SIGTERM or a second Ctrl-C.

    Leaving kills the command. With ``has_terminal``, our terminal becomes raw, so that every key
    goes to the command, and changes of the window's size follow too.
    """

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGINT, leave)  # a second Ctrl-C ends the command
        running.interrupt()

    def leave(number: int, _: object) -> None:
        raise typer.Exit(128 + number)

    handlers: dict[int, Any] = {signal.SIGINT: interrupt, signal.SIGTERM: leave}
    with ExitStack() as undo:
        if has_terminal:
            import termios
            import tty

            handlers[signal.SIGWINCH] = lambda *_: running.resize(**_window_size())
            undo.callback(termios.tcsetattr, 0, termios.TCSADRAIN, termios.tcgetattr(0))
            tty.setraw(0, termios.TCSADRAIN)  # keeps what you have typed ahead
        for number, handler in handlers.items():
            previous_handler = signal.signal(number, handler)
            undo.callback(signal.signal, number, previous_handler)
        yield


def port_forward(
    job: JobRef,
    port: Annotated[
        str,
        typer.Argument(
            metavar="PORT",
            help=(
                "The port in the job, such as 8888. To use another one on your machine, write "
                "LOCAL:PORT. 0 as LOCAL takes a free one."
            ),
        ),
    ],
    rank: Annotated[int, typer.Option(min=0, help="The rank on whose node the port is.")] = 0,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Reach Jupyter, TensorBoard or another server in a job.

    It listens on 127.0.0.1 until you press Ctrl-C, and connects only to the job's own processes.
    If the job restarts or moves, new connections follow it.
    """
    import asyncio

    from keepstep.client.execs import forward_connections

    local_port, job_port = _parse_ports(port)
    try:
        listener = socket.create_server(("127.0.0.1", local_port))
    except OSError as error:
        raise BadInput(
            f"cannot listen on port {local_port} of this machine ({os.strerror(error.errno or 0)});"
            " choose another one with LOCAL:PORT, or any free one with 0:PORT",
            field="PORT",
        ) from error
    with listener:
        client = connect(state_dir, job=job)
        handle = client.exec(job, rank=rank, port=job_port)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        if as_json:
            show.print_json({"address": address, "job_id": handle.job_id, "port": job_port})
        else:
            print(f"http://{address} leads to port {job_port} of {job}. To stop, press Ctrl-C.")
        sys.stdout.flush()
        # Use the id from now on, because another job may take the name.
        reopen = partial(client.exec, handle.job_id, rank=rank, port=job_port)
        asyncio.run(forward_connections(listener, handle, reopen, show.print_remark))


def _parse_ports(text: str) -> tuple[int, int]:
    """Return the local port and the job's, from PORT or LOCAL:PORT. Raises BadInput."""
    match = re.fullmatch(r"(?:([0-9]{1,5}):)?([1-9][0-9]{0,4})", text)
    if not match or max(map(int, match.groups("0"))) > 65535:
        raise BadInput(
            f"{text!r} is not a port from 1 to 65535; write 8888, or LOCAL:PORT as in 9000:8888",
            field="PORT",
        )
    return int(match[1] or match[2]), int(match[2])
