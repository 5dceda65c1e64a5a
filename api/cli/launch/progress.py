"""Where a launch begins, and whether it has saved something new for the next one."""

import json
from contextlib import suppress
from pathlib import Path

from keepstep.schemas import Job
from workers.checkpoint.catalog import list_checkpoints
from workers.contract.group_spec import ResumePolicy

# See ``keepstep.integrations.trainers.fallback``.
TRAINER_RECORDS = "cache/.stages-*/checkpoints-*/*.json"


class LaunchProgress:
    """Create it as the job starts. ``earlier``: the run's last job before this launch, if any."""

    def __init__(self, job: Job, earlier: Job | None) -> None:
        self.first_step = _find_first_step(job)
        self._own_checkpoints: set[str] = set()
        for each in filter(None, (job, earlier)):  # a retry copies those in its parent's folder
            self._own_checkpoints.update(_list_own_checkpoints(each) or ())

    def has_advanced(self, job: Job) -> bool:
        """Steps alone prove nothing: a script that never saves makes the same ones again."""
        if (job["checkpoint_step"] or 0) > self.first_step:
            return True
        if job["protection"] != "own_checkpoints":
            return False
        found = _list_own_checkpoints(job)
        return found is None or not found <= self._own_checkpoints


def _find_first_step(job: Job) -> int:
    steps = [job["checkpoint_step"] or (job["origin"]["step"] if job["origin"] else 0)]
    with suppress(OSError):  # the last server may have died before it heard of a checkpoint
        stored = list_checkpoints(job["folder"])
        steps += [each.step for each in stored if not each.problem and not each.abandoned]
    return max(steps)


def _list_own_checkpoints(job: Job) -> set[str] | None:
    """Return a text for each, which changes with every save. None: we cannot see them."""
    folder = Path(job["folder"])
    resume = job["spec"]["restart"]["resume"]
    records = list(folder.glob(TRAINER_RECORDS))
    found: set[str] = set()
    with suppress(OSError, ValueError):  # the script has just deleted one, or storage fails
        for record in records:
            found.update(map(str, json.loads(record.read_bytes())["checkpoints"]))
        if resume:
            from workers.agent.script_resume import ScriptCheckpoints  # slow to import

            matches = ScriptCheckpoints(folder, ResumePolicy(resume["when"]), True, Path.cwd())
            found.update(each.fingerprint for each in matches.list_newest_first(lambda: None))
    return found if resume or records else None
