"""PyTorch trains and resumes without KeepStep's optional patches."""

import json
import re
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.patches import pytorch
from keepstep.patches.patch import LibraryPatch
from tests.keepstep.frameworks.exact_resume import assert_exact_resume
from tests.keepstep.local_runs import note_texts
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow

BREAK_PATCHES = """
from keepstep.patches import list_patches
for patch in list_patches():
    if patch.name in {names}:
        patch.needs = dict.fromkeys(patch.needs, "renamed")
"""


@pytest.mark.exhaustive
def test_patches_that_do_not_fit_only_warn(shm: Path, tmp_path: Path) -> None:
    """Some of them fail in the launcher, which cannot leave a note."""
    names = {patch.name for patch in vars(pytorch).values() if isinstance(patch, LibraryPatch) and patch.optional}
    names.add(pytorch.STEP_COUNTING.name)
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(BREAK_PATCHES.format(names=names))
    trial = json.dumps({"last_step": 3, "seed": 0, "fp32": False})
    with closing(WarmLauncher(tmp_path, PYTHONPATH=str(site), KEEPSTEP_BACKGROUND_MB="0")) as launcher:
        assert_exact_resume(launcher, shm, 2, 6, "train_patched.py STEPS", {3: 3})
        launcher.run(shm, 2, "train_patched.py 6", [0, 0], KEEPSTEP_TRIAL=trial)
    assert set(re.findall(r"its patch (\S+) failed with PatchMismatch", note_texts(shm, "Misconfigured"))) == names


@pytest.mark.exhaustive
def test_all_optional_patches_can_be_turned_off(warm: WarmLauncher, shm: Path) -> None:
    assert_exact_resume(warm, shm, 2, 6, "train_patched.py STEPS", {3: 3}, KEEPSTEP_OPTIONAL_PATCHES="0", KEEPSTEP_BACKGROUND_MB="0")
    assert not note_texts(shm, "Misconfigured")


OTHER_SIGNATURE = """
import importlib
import torch.distributed.distributed_c10d as c10d
import keepstep.frameworks.pytorch.process_groups as group
create = c10d._new_process_group_helper.__wrapped__
c10d._new_process_group_helper = lambda *args, **options: create(*args, **options)
importlib.reload(group)
c10d.init_process_group("gloo")
"""


def test_a_torch_whose_ports_cannot_be_guarded_gets_a_warning(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    (script := tmp_path / "other.py").write_text(OTHER_SIGNATURE)
    warm.run(shm, 1, str(script), [0])
    assert "cannot keep other users from connecting" in note_texts(shm, "Misconfigured")


JOIN_TWICE = """
import os, time
import torch.distributed as dist
for _ in range(2):
    time.sleep(0.3 * (os.environ["RANK"] == os.environ["ARGS"]))
    dist.init_process_group("gloo")
    dist.barrier()
    dist.destroy_process_group()
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("late_rank", [0, 1])
def test_a_second_default_group_gets_no_old_addresses(warm: WarmLauncher, shm: Path, tmp_path: Path, late_rank: int) -> None:
    (script := tmp_path / "twice.py").write_text(JOIN_TWICE)
    warm.run(shm, 2, f"{script} {late_rank}", [0, 0])
