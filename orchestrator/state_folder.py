"""Keeps the state folder of a server, where its database and token are, closed to other users."""

import errno
import os
from pathlib import Path

from keepstep.client.errors import SettingsError
from workers.system.private_files import describe_owner, is_accessible, is_own

KEY_FILE = "secrets.key"


def prepare_state_dir(folder: Path) -> None:
    """Create the state folder and close it to other users.

    Raises SettingsError if they can still enter it.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not os.access(folder, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, "no write permission")
        # Change the mode only of our own, empty folder. One that has files, such as /srv, may be
        # in use by other users, whom we would lock out.
        if is_own(folder.resolve()) and not any(folder.iterdir()):
            folder.chmod(0o700)
    except OSError as error:
        raise SettingsError(
            f"state folder {folder} cannot be used ({error.strerror}); "
            "choose another with --state-dir"
        ) from error
    problem = access_problem(folder)
    if problem is not None:
        raise SettingsError(f"state folder {'; '.join(problem)}")


def access_problem(folder: Path) -> tuple[str, str] | None:
    """Return how other users can get into a state folder, and the remedy. None if they cannot."""
    if not is_own(folder.resolve()):
        return (
            f"{folder} belongs to {describe_owner(folder.resolve())}",
            "run KeepStep as that user, or choose another with --state-dir",
        )
    if is_accessible(folder):
        return (
            f"{folder} can be entered by other users",
            f"run `chmod 700 {folder}`, or choose another with --state-dir",
        )
    return None
