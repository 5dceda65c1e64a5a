"""Installs and starts a unit, and lets its process report that it is ready."""

import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from api.cli import unit_files
from keepstep.client.errors import SettingsError
from orchestrator.errors import Unavailable
from workers.system.inherited_variables import INHERIT_ENV

PROGRAM = (sys.executable, "-P", "-m", "keepstep.cli.main")
UNITS = Path("/etc/systemd/system")
STATE_DIR = "KEEPSTEP_STATE_DIR"
READY_PREFIX = "ready: "  # starts the status text of a unit
READY_S = 600.0
POLL_S = 0.3
JOURNAL_LINES = 10


def require_root_and_systemd() -> None:
    """Raise SettingsError unless this machine runs systemd and we are root."""
    if not Path("/run/systemd/system").is_dir():  # as in sd_booted(3)
        raise SettingsError(
            "this machine does not run systemd, so leave out this option and use your "
            "own supervisor",
            field="--service",
        )
    if os.geteuid() != 0:
        raise SettingsError(
            "only root can install a service, so run this command with sudo", field="--service"
        )


def list_mounts() -> list[str]:
    """Return the mount units that systemd has generated from /etc/fstab.

    A service must wait for them by name: remote-fs.target omits those with the option nofail.
    """
    return sorted(unit.name for unit in Path("/run/systemd/generator").glob("*.mount"))


def read_environment(name: str) -> dict[str, str]:
    """Return the variables of a service; none if it is not installed, or we are not root.

    Raises SettingsError.
    """
    path = Path(unit_files.environment_path(name))
    try:
        return unit_files.parse_environment(path.read_text())
    except FileNotFoundError, PermissionError:
        return {}
    except ValueError as error:
        raise SettingsError(f'{path} cannot be read; write each line as NAME="VALUE"') from error


def find_state_dir(name: str, given: Path | None) -> Path | str | None:
    """Return the state folder that the user has named, else that of the installed service."""
    return given or os.environ.get(STATE_DIR) or read_environment(name).get(STATE_DIR)


def adopt_environment(name: str, state_dir: Path) -> None:
    """Add the variables of the service on this state folder to our own.

    Otherwise, `down` or an update could use another database.
    """
    variables = read_environment(name)
    if STATE_DIR in variables and Path(variables[STATE_DIR]).resolve() == state_dir.resolve():
        os.environ.update(variables | dict(os.environ))  # our own values win


def choose_variables(
    name: str, variables: Mapping[str, str], say: Callable[[str], None]
) -> dict[str, str]:
    """Return those of a shell's variables that the service needs, or has already."""
    left_out = set(unit_files.list_unneeded(variables)) - read_environment(name).keys()
    if left_out:
        say(
            f"{name} does not get {', '.join(sorted(left_out))}. "
            f"To give one to it and to all jobs, add it to {INHERIT_ENV}"
        )
    return {key: value for key, value in variables.items() if key not in left_out}


def is_running(name: str) -> bool:
    return _read_unit_status(name)["ActiveState"] not in ("inactive", "failed")


def start_unit(name: str) -> None:
    _systemctl("start", name)


def stop_unit(name: str, say: Callable[[str], None]) -> None:
    if is_running(name):
        say(f"stopping {name}; its jobs save their state first ...")
        _systemctl("stop", name)


def install_unit(
    name: str,
    unit: str,
    variables: Mapping[str, str],
) -> str:
    """Write, enable and start a service that does not run.

    Return what it reports once it is ready. Raises Unavailable. If an update fails, the
    service runs as before.
    """
    environment_file = Path(unit_files.environment_path(name))
    previous_variables = read_environment(name)
    previous_unit = _read_enabled_unit(name)
    # Keep needrestart from restarting us, or each update of a library would interrupt the jobs.
    if Path("/etc/needrestart").is_dir():
        _write_atomically(
            Path("/etc/needrestart/conf.d/keepstep.conf"),
            "$nrconf{override_rc}{qr(^keepstep-)} = 0;\n",
            0o644,
        )
    began = time.time()
    report = _try_unit(name, unit, variables)
    if report is not None:
        return report
    # The start has failed. After a first installation, remove the new variables. After an update,
    # go back to the old ones, and to the old unit if it was enabled.
    advice = f"Fix the cause, and run this command again. Its output:\n{_read_journal(name, began)}"
    _systemctl("stop", name)
    if not previous_variables:  # later commands must not adopt what has failed
        environment_file.unlink()
    else:
        _write_atomically(
            environment_file, unit_files.render_environment(previous_variables), 0o600
        )
        if previous_unit and _try_unit(name, previous_unit, previous_variables) is not None:
            raise Unavailable(
                f"{name} did not start with your changes, so it runs as before. {advice}"
            )
    _systemctl("disable", "--now", name)
    raise Unavailable(f"{name} did not start, so it is disabled. {advice}")


def _read_enabled_unit(name: str) -> str | None:
    """Return the text of the service's unit file, or None if the service is not enabled."""
    with suppress(Unavailable, FileNotFoundError):
        _systemctl("is-enabled", name)
        return (UNITS / f"{name}.service").read_text()
    return None


def _try_unit(name: str, unit: str, variables: Mapping[str, str]) -> str | None:
    """Write, enable and start the service. Return its report once it is ready; None if it ends."""
    _write_atomically(
        Path(unit_files.environment_path(name)), unit_files.render_environment(variables), 0o600
    )
    _write_atomically(UNITS / f"{name}.service", unit, 0o644)
    _systemctl("enable", name)  # this also reloads the unit
    with suppress(Unavailable):  # the journal says more
        start_unit(name)
    return _wait_until_ready(name)


def _wait_until_ready(name: str) -> str | None:
    """Return the service's report, or None if its process has ended. Raises Unavailable."""
    deadline = time.monotonic() + READY_S
    first_pid = _read_unit_status(name)["MainPID"]
    while time.monotonic() < deadline:
        state = _read_unit_status(name)
        # Another pid means that the process has ended, and systemd has restarted it.
        if state["ActiveState"] != "active" or state["MainPID"] != first_pid:
            return None
        # The process sets this text with the function from ``take_notifier``.
        if state["StatusText"].startswith(READY_PREFIX):
            return state["StatusText"].removeprefix(READY_PREFIX)
        time.sleep(POLL_S)
    raise Unavailable(
        f"{name} is not ready after {READY_S:.0f} s, and keeps trying; "
        f"`journalctl -u {name}` shows why"
    )


def take_notifier() -> Callable[[str], None] | None:
    """In a service, return the function that reports that it is ready; else None.

    This removes NOTIFY_SOCKET from the environment, so that jobs don't inherit it.
    """
    address = os.environ.pop("NOTIFY_SOCKET", "")

    def notify(report: str) -> None:
        # See sd_notify(3). A leading @ stands for a socket in the abstract namespace.
        target = "\0" + address[1:] if address[0] == "@" else address
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(f"READY=1\nSTATUS={READY_PREFIX}{report}".encode(), target)

    return notify if address else None


def _read_journal(name: str, since: float) -> str:
    subprocess.run(["journalctl", "--sync"], capture_output=True, check=False)
    command = ["journalctl", f"--unit={name}", f"--since=@{since:.6f}", "--output=cat"]
    lines = subprocess.run(
        command, capture_output=True, text=True, errors="replace", check=False
    ).stdout.splitlines()
    return "\n".join(f"  {line}" for line in lines[-JOURNAL_LINES:])


def _read_unit_status(name: str) -> dict[str, str]:
    lines = _systemctl("show", "--property=ActiveState,MainPID,StatusText", name).splitlines()
    return dict(line.split("=", 1) for line in lines)


def _systemctl(*words: str) -> str:
    done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Unavailable(f"`systemctl {' '.join(words)}` failed: {done.stderr.strip()}")
    return done.stdout


def _write_atomically(path: Path, text: str, mode: int) -> None:
    path.parent.mkdir(exist_ok=True)
    descriptor, temporary_path = tempfile.mkstemp(prefix=".keepstep-", dir=path.parent)
    with open(descriptor, "w", encoding="utf-8", errors="replace") as file:
        file.write(text)
        file.flush()
        os.fchmod(descriptor, mode)
        os.fsync(descriptor)
    Path(temporary_path).replace(path)
