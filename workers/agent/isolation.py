"""The first thing that the agent and the coordinator of an isolated job do: use root's rights once, then give them up."""

from __future__ import annotations

import os
import pwd
from dataclasses import dataclass
from pathlib import Path

from workers.contract.group_spec import GroupSpec
from workers.preparation import cache
from workers.system import memory_limits
from workers.system.processes import record_group
from workers.system.unix_users import CannotSwitch, derived_key, find_user, hand_over, switch_to


@dataclass(frozen=True)
class Isolation:
    """``problem``: why the job must not run here. ``warning``: what is not enforced. ``key``: signs files that the job must not forge."""

    problem: str | None = None
    warning: str | None = None
    key: bytes = b""


def isolate(spec: GroupSpec, mark: str | None = None) -> Isolation:
    """Become the job's Unix user, if it has one. ``mark``: of the agent's node; None for a coordinator."""
    if (user := spec.unix_user) is None:
        return Isolation()
    try:
        account = find_user(user.name)
        key = derived_key(mark or spec.key)
        if user.gets_folder:
            hand_over(Path(spec.storage_url), account)
        if mark:
            record_group(mark)
        warning = mark and _limit_memory(mark, spec.resources.memory_gb)
        if mark and os.environ.get(cache.ROOT):
            _choose_cache(account)
        switch_to(account)
        os.stat(__file__), os.stat(os.__file__)  # modules are imported on first use, and ranks run this Python
    except CannotSwitch as error:
        return Isolation(f"the job's project runs as a Unix user, but {error}", key=os.urandom(32))
    except OSError as error:
        remedy = "Python and KeepStep must be readable for all users, and root must be able to write in the storage"
        return Isolation(f"cannot run as the Unix user {user.name}: {error}. {remedy}", key=os.urandom(32))
    return Isolation(None, warning, key)


def _choose_cache(account: pwd.struct_passwd) -> None:
    """Give the user a cache beside the node's. If it cannot get there, it uses the default place."""
    folder = Path(f"{Path(os.environ.pop(cache.ROOT)).absolute()}.{account.pw_uid}")
    if all(above.is_dir() and above.stat().st_mode & 0o001 for above in folder.parents):
        os.environ[cache.ROOT] = str(folder)
        if not folder.parent.stat().st_mode & 0o002:  # else the user makes it itself
            hand_over(folder, account)


def _limit_memory(mark: str, memory_gb: float) -> str | None:
    try:
        memory_limits.join(mark, int(memory_gb * 2**30))
    except OSError as error:
        return f"resources.memory_gb is not enforced on a node: {error}. Ask an operator to let its Ray create cgroups"
    return None
