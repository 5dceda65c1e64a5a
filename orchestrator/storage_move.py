"""Takes the jobs' files along when ``keepstep up`` leaves the default storage for a shared one.

The marker (see ``adapters.storage.location_check``) moves last. Until then the old storage is the
valid one, and a crash only repeats the copy. Afterward, the old one keeps all other files, but no
server continues jobs from these outdated copies.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import psutil

from keepstep.client.errors import SettingsError
from orchestrator import saved_options
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.ray.cluster import embedded_cluster
from orchestrator.adapters.storage.access import FOLDERS
from orchestrator.adapters.storage.location_check import MARKS, require_home
from orchestrator.adapters.storage.storage_copy import copy_storage
from orchestrator.maintenance import save_and_end_cluster
from orchestrator.settings import ServerSettings
from workers.files.script_files import format_file_names
from workers.storage.folders import local_path, open_folder

FSTAB = Path("/etc/fstab")
# In the new marker while the old one exists. An empty one means that the user has moved the files.
UNCONFIRMED = b"copied\n"


def adopt_storage(settings: ServerSettings, store: SqlStore, say: Callable[[str], None]) -> None:
    """Make ``settings.storage`` the storage of this and all later commands.

    Raises SettingsError, Unavailable.
    """
    if settings.storage not in (store.storage(), settings.default_storage):
        _require_mounted(settings.storage)
    if settings.ray_address is None and _leaves_default(settings, store):
        _move(settings, store.installation(), say)
        say(_advise_on_old(Path(settings.default_storage), store))
    require_home(store, settings.storage)
    saved_options.save_storage(
        settings.state_dir, "" if settings.storage == settings.default_storage else settings.storage
    )


def _require_mounted(url: str) -> None:
    """Refuse a bare mount point. A new storage has no marker yet that would show it."""
    target = local_path(url)
    if target is None or not os.access(FSTAB, os.R_OK):
        return
    rows = (
        line.partition("#")[0].split() for line in FSTAB.read_text(errors="replace").splitlines()
    )
    planned = {Path(row[1].replace(r"\040", " ")) for row in rows if len(row) > 1}
    for folder in planned.intersection(
        (target, *target.parents, target.resolve(), *target.resolve().parents)
    ) - {Path("/")}:
        if not any(
            Path(mount.mountpoint) == folder.resolve() for mount in psutil.disk_partitions(all=True)
        ):
            raise SettingsError(
                f"storage: {folder} is in {FSTAB} but not mounted, "
                "so a mount would hide your jobs' files; mount it first"
            )


def _leaves_default(settings: ServerSettings, store: SqlStore) -> bool:
    old = settings.default_storage
    installation = store.installation()
    if (
        settings.storage == old
        or store.storage() != old
        or not Path(old, MARKS, installation).exists()
    ):
        return False
    try:
        return open_folder(settings.storage).child(MARKS).size(installation) != 0
    except Exception as error:  # storage drivers raise anything
        raise SettingsError(
            f"storage: cannot read {settings.storage} ({error}); "
            "repair it, or choose another with --storage"
        ) from error


def _move(settings: ServerSettings, installation: str, say: Callable[[str], None]) -> None:
    old = Path(settings.default_storage)
    url = settings.storage
    target = local_path(url)
    if target is not None and target.resolve().is_relative_to(old.resolve()):
        raise SettingsError(
            f"storage: {url} is inside the present storage; choose a folder outside of {old}"
        )
    if embedded_cluster.find_cluster(settings.state_dir) is not None:
        save_and_end_cluster(settings, "must restart to change its storage", say)
    # The ranks of a lost cluster may still write.
    embedded_cluster.stop_cluster(settings.state_dir, keep_snapshots=True)
    say(f"copying the files of your jobs to {url} ...")
    markers = open_folder(url).child(MARKS)
    try:
        copy_storage(old, url.rstrip("/"), installation)
        markers.write(installation, [UNCONFIRMED])
        saved_options.save_storage(settings.state_dir, url)
        (old / MARKS / installation).unlink()
        markers.write(installation, [])
    except Exception as error:
        raise SettingsError(
            f"storage: cannot copy {old} to {url} ({error}). No file is lost; "
            "fix that, and run this again"
        ) from error


def _advise_on_old(old: Path, store: SqlStore) -> str:
    reasons = []
    left = {entry.name for entry in old.iterdir()}.difference(FOLDERS)
    if left:
        reasons.append(f"KeepStep has not copied {format_file_names(left)}")
    jobs = [
        job.id
        for job in store.open_jobs()[0]
        if any(str(path) in job.spec.model_dump_json() for path in (old, old.resolve()))
    ]
    if jobs:
        reasons.append(f"it is named in the spec of {format_file_names(jobs)}")
    if reasons:
        return f"Don't delete {old}: {', and '.join(reasons)}"
    return (
        f"KeepStep no longer uses {old}. "
        "Delete it once the present jobs have ended, because their scripts may have saved that "
        "path"
    )
