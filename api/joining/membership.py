"""What a machine remembers after it has joined.

That includes Ray's token, so only its owner can read the file.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from api.joining.tokens import GET_A_NEW_LINE
from keepstep.client.discovery import MEMBERSHIP_FILE
from keepstep.client.errors import SettingsError
from orchestrator.cluster.processes.capacity import read_machine_id
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.state_folder import prepare_state_dir
from workers.system.private_files import lock_file, replace_private

LOCK = "node.lock"


class StoredMembership(BaseModel):
    """What a machine saves so that it can rejoin its cluster.

    ``head``: Ray's host:port. ``storage``: the cluster's folder or URL. ``machine``: the options of
    `keepstep join`.
    """

    head: str
    ray_token: str = Field(repr=False)
    storage: str
    machine: MachineOptions
    # Either may change at a boot: a cloud renames its hosts, and a machine without a disk gets a
    # new id.
    host_name: str = Field(default_factory=socket.gethostname)
    machine_id: str = Field(default_factory=read_machine_id)

    @property
    def ray_variables(self) -> dict[str, str]:
        return {"RAY_USE_TLS": "1", "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": self.ray_token}


def save_membership(state_dir: Path, membership: StoredMembership) -> None:
    """Replace the membership atomically. Raises SettingsError."""
    with hold_node_lock(state_dir):
        replace_private(state_dir / MEMBERSHIP_FILE, membership.model_dump_json().encode())


def load_membership(state_dir: Path) -> StoredMembership:
    """Read this machine's saved membership. Raises SettingsError."""
    try:
        member = StoredMembership.model_validate_json((state_dir / MEMBERSHIP_FILE).read_bytes())
    except FileNotFoundError:
        raise SettingsError(
            f"this machine has not joined a cluster with the state folder {state_dir}; "
            f"{GET_A_NEW_LINE}"
        ) from None
    except ValidationError:  # its text would show the token
        raise SettingsError(
            f"{state_dir / MEMBERSHIP_FILE} is damaged, so this machine must join again; "
            f"{GET_A_NEW_LINE}"
        ) from None
    # The folder may be shared between machines. A host name or a machine id may change at a boot,
    # so the file is another machine's only if both differ.
    if member.host_name != socket.gethostname() and member.machine_id != read_machine_id():
        raise SettingsError(
            f"{state_dir / MEMBERSHIP_FILE} belongs to the machine {member.host_name}. "
            "This one must join by itself, with its own --state-dir if they share that folder; "
            f"{GET_A_NEW_LINE}"
        )
    return member


@contextmanager
def hold_node_lock(state_dir: Path) -> Iterator[None]:
    """Create the state folder, and hold its lock for a node. Raises SettingsError."""
    prepare_state_dir(state_dir)
    with lock_file(state_dir / LOCK) as locked:
        if not locked:
            remedy = "stop it first, or choose another --state-dir if it runs on another machine"
            raise SettingsError(
                f"`keepstep join` already runs with the state folder {state_dir}; {remedy}"
            )
        yield


def require_no_node(state_dir: Path) -> None:
    """Raise SettingsError if a node runs with this state folder. Creates nothing."""
    if (state_dir / LOCK).exists():
        with hold_node_lock(state_dir):
            pass
