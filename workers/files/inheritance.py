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
    copy_file,
    locate_file,
    make_written_test,
    resolve_name,
)
from workers.storage.folders import LocalFolder

# In the job's folder, once the copy is complete. A file that is missing later was deleted.
INHERITED_MARK = "inherited"


def inherit_outputs(
    spec: GroupSpec, url: str, home: Path, tmp: Path, say: Callable[[str], None], tick: TickCallback
) -> None:
    """Copy what the job at ``url`` has written at the paths of the outputs into ``home``.

    Files that exist stay. Call it only while no rank runs. Raises the errors of disk and storage.
    """
    root = LocalFolder(home, home)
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
                folder, base = locate_file(root, real_name)
                if not folder.stat(base):
                    copy_file(LocalFolder(earlier, earlier), real_name, info, root, real_name, tick)
                _copy_links(earlier, home, Path("work", path))
            if files:
                say(f"KeepStep copied {top} from {job_id}, so the script finds it there")


def _copy_links(earlier: Path, home: Path, path: Path) -> None:
    """Create the links on the way to ``path``, so that they lead to this job's own copies."""
    for step in (*reversed(path.parents), path):
        link = home / step
        target = (earlier / step).is_symlink() and resolve_name(earlier, earlier / step)
        if target and not os.path.lexists(link):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.path.relpath(home.resolve() / target, link.parent.resolve()))
