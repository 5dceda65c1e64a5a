"""Runs the ``keepstep`` command as a user would, through a pipe or in a terminal."""

import fcntl
import io
import json
import os
import re
import struct
import subprocess
import sys
import termios
import threading
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from unittest.mock import patch

import pytest

from keepstep.cli.main import main

STYLE = re.compile(r"\x1b\[[0-9;]*[mK]")


def keepstep(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run the command in this process, which saves a second of imports, unless it needs its own interpreter."""
    command = ["keepstep", *arguments]
    if any(name.startswith("PYTHON") for name in environment):
        program = [sys.executable, "-m", "keepstep.cli.main", *arguments]
        return subprocess.run(program, capture_output=True, text=True, timeout=60, env={**os.environ, **environment})
    stdout, said = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
    code: int | str | None = 0
    with patch.object(sys, "argv", command), patch.dict(os.environ, environment), redirect_stdout(stdout), redirect_stderr(said):
        try:
            main()
        except SystemExit as end:
            code = end.code
    for stream in (stdout, said):
        stream.seek(0)
    return subprocess.CompletedProcess(command, int(code or 0), stdout.read(), said.read())


def job_file(folder: Path, **fields: object) -> Path:
    path = folder / "job.yaml"
    path.write_text(json.dumps({"name": "from a file", "framework": "plain", "command": ["true"], **fields}))
    return path


def in_terminal(*arguments: str) -> str:
    """Return what a command shows in a terminal of 80 columns, without colors."""
    ours, its = os.openpty()
    fcntl.ioctl(its, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    shown: list[bytes] = []

    def read() -> None:
        try:
            while data := os.read(ours, 65536):
                shown.append(data)
        except OSError:  # its other end is closed
            pass

    reader = threading.Thread(target=read)
    reader.start()
    with os.fdopen(its, "w") as screen, redirect_stdout(screen), redirect_stderr(screen):
        with patch.object(sys, "argv", ["keepstep", *arguments]), pytest.raises(SystemExit):
            main()
        screen.flush()
    reader.join()
    os.close(ours)
    return STYLE.sub("", b"".join(shown).decode()).replace("\r\n", "\n")


def server_commands(folder: Path, running_id: str, ended_id: str) -> dict[str, list[str]]:
    """A call of each command that asks a server."""
    file = str(job_file(folder))
    return {
        "submit": ["-d", "-f", file], "job plan": ["-f", file], "ls": [], "get": [running_id], "logs": [ended_id], "events": [running_id],
        "incidents": [running_id, "--stacks"], "job checkpoints": [running_id], "suspend": [running_id], "resume": [running_id],
        "retry": [ended_id, "-d"], "wait": [ended_id], "drill": [running_id, "kill"], "cancel": [running_id], "job delete": [ended_id],
        "status": [], "job metrics": [running_id], "usage": [], "open": [running_id, "--no-browser"],
        "job stacks": [running_id], "job exec": [running_id, "true"], "run": ["-d", "--set", "working_dir=null", "true"],
        "job files": [running_id], "download": [running_id, "work", "-o", str(folder)],
        "job set": [running_id, "--max-cost", "none"], "port-forward": [running_id, "0:8888"],
    }  # fmt: skip
