"""Gives a retry the outputs of the job that it continues.

Its state may refer to them: a restored best score keeps the script from writing its best model
again. Files are copied, never linked, because scripts overwrite them in place.
"""

import os
from collections.abc import Callable
from pathlib import Path

from workers.contract.group_spec import GroupSpec
from workers.files.mirror import open_earlier_job
from workers.files.outputs import BadOutputError, list_output
from workers.files.tree import (
    SCRIPT_TOPS,
    TickCallback,
    locate_file,
    make_written_test,
    read_unchanged,
    resolve_name,
)
from workers.storage.folders import LocalFolder

# In the job's folder, once the copy is complete. A file that is missing later was deleted.
INHERITED_MARK = "inherited"
INCOMING = ".incoming-output"  # outside of ``work/``, so that the script never sees half a file


def inherit_outputs(
    spec: GroupSpec, url: str, home: Path, tmp: Path, say: Callable[[str], None], tick: TickCallback
) -> None:
    """Copy what the job at ``url`` has written at the paths of the outputs into ``home``.

    Files that exist stay. Call it only while no rank runs. Raises the errors of disk and storage.
    """
    job_id = url.rpartition("/")[2]
    with open_earlier_job(url, tmp, say) as (earlier, mirror):
        is_written = make_written_test(LocalFolder(earlier, earlier))
        for name, top in spec.outputs.items():
            try:
                if mirror:
                    mirror.pull(tick, [f"work/{top}"])
                if mirror and list_output(earlier, name, top).has_links:
                    mirror.pull(tick, SCRIPT_TOPS)  # their targets may be anywhere
                listed = list_output(earlier, name, top).files
            except BadOutputError as error:
                say(f"KeepStep cannot copy an output of {job_id}: {error}")
                continue
            files = {path: file for path, file in listed.items() if is_written(file[1])}
            for path, (real_name, info) in files.items():
                _copy_file(LocalFolder(earlier, earlier), home, real_name, info, tick)
                _copy_links(earlier, home, Path("work", path))
            if files:
                say(f"KeepStep copied {top} from {job_id}, so the script finds it there")


def _copy_file(
    source: LocalFolder, home: Path, name: str, info: os.stat_result, tick: TickCallback
) -> None:
    """Copy a file with its mode and its time, by which scripts find their newest checkpoint."""
    root = LocalFolder(home, home)
    folder, base = locate_file(root, name)
    tick()
    if folder.stat(base):
        return
    root.write(INCOMING, read_unchanged(source, name, info, tick))
    with root.open(INCOMING) as copy:
        os.chmod(copy.fileno(), info.st_mode & 0o777 | 0o600)
        os.utime(copy.fileno(), ns=(info.st_mtime_ns, info.st_mtime_ns))
    folder.make()
    tick()  # raises if this work was given up, because ranks may be running by now
    with root.entered() as incoming, folder.entered() as target:
        os.replace(INCOMING, base, src_dir_fd=incoming, dst_dir_fd=target)


def _copy_links(earlier: Path, home: Path, path: Path) -> None:
    """Create the links on the way to ``path``, so that they lead to this job's own copies."""
    for step in (*reversed(path.parents), path):
        link = home / step
        target = (earlier / step).is_symlink() and resolve_name(earlier, earlier / step)
        if target and not os.path.lexists(link):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.path.relpath(home.resolve() / target, link.parent.resolve()))
