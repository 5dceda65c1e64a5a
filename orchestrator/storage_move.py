"""Takes the jobs' files along when ``keepstep up`` leaves the default storage for a shared one.

A marker file, named after the installation, shows which storage holds this database's jobs. It
moves last. Until then the old storage is the valid one, and a crash only repeats the copy.
Afterward, the old one keeps all other files, but no server continues jobs from these outdated
copies.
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
from orchestrator.adapters.storage.location_check import MARKERS_FOLDER, require_home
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
    # A new storage has no marker yet that would show whether it is mounted.
    if settings.storage not in (store.storage(), settings.default_storage):
        _require_mounted(settings.storage)
    # We copy only if KeepStep runs its own Ray cluster (no ``ray_address``), which we end first.
    if settings.ray_address is None and _must_copy_default_storage(settings, store):
        _move_storage(settings, store.installation(), say)
        say(_advise_on_old_storage(Path(settings.default_storage), store))
    # Record the storage in the database, or refuse it if it lacks the files of active jobs.
    require_home(store, settings.storage)
    # Later commands read the storage from the saved options, where "" stands for the default.
    saved_options.save_storage(
        settings.state_dir, "" if settings.storage == settings.default_storage else settings.storage
    )


def _require_mounted(url: str) -> None:
    """Refuse a storage below a mount point of /etc/fstab that is not mounted.

    A new storage has no marker yet that would show this.
    """
    target = local_path(url)
    if target is None or not os.access(FSTAB, os.R_OK):
        return
    ancestors = {target, *target.parents, target.resolve(), *target.resolve().parents}
    for folder in (_read_fstab_mount_points() & ancestors) - {Path("/")}:
        mounted = {Path(mount.mountpoint) for mount in psutil.disk_partitions(all=True)}
        if folder.resolve() not in mounted:
            raise SettingsError(
                f"storage: {folder} is in {FSTAB} but not mounted, "
                "so a mount would hide your jobs' files; mount it first"
            )


def _read_fstab_mount_points() -> set[Path]:
    mount_points = set()
    for line in FSTAB.read_text(errors="replace").splitlines():
        entry, _, _comment = line.partition("#")
        fields = entry.split()  # device, mount point, type, ...
        if len(fields) > 1:
            # fstab writes a space in a path as this octal escape.
            mount_points.add(Path(fields[1].replace(r"\040", " ")))
    return mount_points


def _must_copy_default_storage(settings: ServerSettings, store: SqlStore) -> bool:
    """Return whether the jobs' files are in the default storage, and must go to a new one."""
    old = settings.default_storage
    installation = store.installation()
    # Only a default storage that is still in use, and has its marker, is ever copied.
    if (
        settings.storage == old
        or store.storage() != old
        or not Path(old, MARKERS_FOLDER, installation).exists()
    ):
        return False
    try:
        # An empty marker in the new storage means that an earlier copy was completed. We must copy
        # if the marker is missing (its size is None) or has the text UNCONFIRMED.
        return open_folder(settings.storage).child(MARKERS_FOLDER).size(installation) != 0
    except Exception as error:  # storage drivers raise anything
        raise SettingsError(
            f"storage: cannot read {settings.storage} ({error}); "
            "repair it, or choose another with --storage"
        ) from error


def _move_storage(settings: ServerSettings, installation: str, say: Callable[[str], None]) -> None:
    """End the embedded cluster, copy the default storage to the new one, and move the marker.

    Raises SettingsError, Unavailable.
    """
    old = Path(settings.default_storage)
    url = settings.storage
    target = local_path(url)
    if target is not None and target.resolve().is_relative_to(old.resolve()):
        raise SettingsError(
            f"storage: {url} is inside the present storage; choose a folder outside of {old}"
        )
    if embedded_cluster.find_cluster(settings.state_dir) is not None:
        save_and_end_cluster(settings, "must restart to change its storage", say)
    # Even if we found no cluster, ranks of a lost one may still write to the old storage.
    embedded_cluster.stop_cluster(settings.state_dir)
    say(f"copying the files of your jobs to {url} ...")
    markers = open_folder(url).child(MARKERS_FOLDER)
    try:
        copy_storage(old, url.rstrip("/"), installation)
        # The new marker says UNCONFIRMED until the old one is gone, and then becomes empty. If we
        # crash while both exist, the old storage stays valid and may change again. So that text
        # makes the next start repeat the copy.
        markers.write(installation, [UNCONFIRMED])
        saved_options.save_storage(settings.state_dir, url)
        (old / MARKERS_FOLDER / installation).unlink()
        markers.write(installation, [])
    except Exception as error:
        raise SettingsError(
            f"storage: cannot copy {old} to {url} ({error}). No file is lost; "
            "fix that, and run this again"
        ) from error


def _advise_on_old_storage(old: Path, store: SqlStore) -> str:
    """Return a sentence that says whether the user may delete the old storage."""
    reasons = []
    not_copied = {entry.name for entry in old.iterdir()}.difference(FOLDERS)
    if not_copied:
        reasons.append(f"KeepStep has not copied {format_file_names(not_copied)}")
    open_jobs, _ = store.open_jobs()
    job_ids = [
        job.id
        for job in open_jobs
        if any(str(path) in job.spec.model_dump_json() for path in (old, old.resolve()))
    ]
    if job_ids:
        reasons.append(f"it is named in the spec of {format_file_names(job_ids)}")
    if reasons:
        return f"Don't delete {old}: {', and '.join(reasons)}"
    return (
        f"KeepStep no longer uses {old}. "
        "Delete it once the present jobs have ended, because their scripts may have saved that "
        "path"
    )
