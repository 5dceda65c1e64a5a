"""What ``keepstep up`` keeps in the state folder, so that later commands need no options and joined
machines find their cluster again.
"""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from keepstep.client.errors import SettingsError
from workers.system.private_files import replace_private

NETWORK_FILE = "network.json"
STORAGE_FILE = "storage.url"


@dataclass(frozen=True)
class ClusterNetwork:
    """How machines reach the built-in cluster.

    ``token``, ``port``: Ray's. ``host``: as the user gave it; empty after ``keepstep down``.
    """

    token: str
    port: int
    host: str


def load_network(state_dir: Path) -> ClusterNetwork | None:
    """Read the built-in cluster's saved network settings.

    Return None if the cluster was never open to other machines. Raises SettingsError.
    """
    path = state_dir / NETWORK_FILE
    text = _read_or_empty(path)
    if not text:
        return None
    try:
        return ClusterNetwork(**json.loads(text))
    except (ValueError, TypeError) as error:
        raise SettingsError(
            f"{path} cannot be read ({error}); "
            "restore it, or delete it and let all machines join again"
        ) from error


def save_network(state_dir: Path, network: ClusterNetwork) -> None:
    replace_private(state_dir / NETWORK_FILE, json.dumps(asdict(network)).encode())


def load_host(state_dir: Path) -> str:
    """Return where the cluster is open to other machines, also if it was lost since.

    Empty: nowhere.
    """
    network = load_network(state_dir)
    return network.host if network else ""


def forget_host(state_dir: Path) -> None:
    network = load_network(state_dir)
    if network and network.host:
        save_network(state_dir, replace(network, host=""))


def load_storage(state_dir: Path) -> str:
    """Return the URL of the storage that ``keepstep up`` has saved; empty for the default."""
    return _read_or_empty(state_dir / STORAGE_FILE).removesuffix("\n")


def save_storage(state_dir: Path, url: str) -> None:
    if url != load_storage(state_dir):
        replace_private(state_dir / STORAGE_FILE, f"{url}\n".encode())


def _read_or_empty(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError, NotADirectoryError, PermissionError:
        # A missing file means that nothing was saved. An unusable state folder raises no error
        # here either, because ``prepare_state_dir`` reports that with a remedy.
        return ""
