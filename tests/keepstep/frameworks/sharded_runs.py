"""Kills, resumes and exports the programs that build on ``programs/sharded_training.py``."""

import shutil
import warnings
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors.torch import load_file

import keepstep
from keepstep.protocol.notes import read_notes
from keepstep.protocol.verification import read_sketches
from keepstep.snapshot.slots import list_snapshots
from tests.keepstep.frameworks.exact_resume import newest_complete_step, step_lines
from tests.keepstep.local_runs import assert_verified, store_checkpoint
from tests.keepstep.warm import WarmLauncher


@dataclass
class ShardedRuns:
    launcher: WarmLauncher
    shm: Path
    out: Path
    program: str
    ranks: int = 2

    def run(self, args: str, after: int = 0, code: int = 0, **variables: str) -> dict[str, str]:
        """Run from the snapshot of step ``after``, or from scratch. Return the lines of rank 0."""
        if not after:
            shutil.rmtree(self.shm)
            self.shm.mkdir()
        restore = {"step": after, "source": "memory", "staged": None} if after else None
        variables |= {"OUT": str(self.out), "TORCHELASTIC_RUN_ID": "test"}
        return self.launcher.run(self.shm, self.ranks, f"{self.program} {args}", [code] * self.ranks, restore, **variables)[0]

    def warnings(self) -> str:
        return "\n".join(text for _, _, text in read_notes(self.shm, ()).values())

    def assert_exact(self, args: str, kills: dict[int, int]) -> dict[str, str]:
        """``kills``: the step that a kill follows, and the one that must be saved then. Return the lines of the undisturbed run."""
        straight, after = self.run(args), 0
        assert not self.warnings()
        for kill, saved in kills.items():
            assert step_lines(self.run(f"{args} kill:{kill}", after, -9)).items() <= straight.items()
            after = newest_complete_step(self.shm, self.ranks)
            assert after == saved
        after, is_sketched = self._find_repeat(after)
        last = self.run(args, after)
        if is_sketched:
            assert_verified(self.shm, self.ranks)
        assert list(step_lines(last).items()) == list(step_lines(straight).items())[after:]
        assert last["result="] == straight["result="]
        assert not self.warnings()
        self._assert_export(len(step_lines(straight)))
        return straight

    def _find_repeat(self, newest: int) -> tuple[int, bool]:
        """Return the step from which a first recovery resumes, and whether all ranks have its sketch."""
        held = ({each.step for each in list_snapshots(self.shm, [rank], verify=False)} for rank in range(self.ranks))
        sketched = set.intersection(*(steps & set(read_sketches(self.shm, rank)) for rank, steps in enumerate(held)))
        return max(sketched, default=newest), bool(sketched)

    def _assert_export(self, step: int) -> None:
        url = store_checkpoint(self.shm, self.out / "storage", step, self.ranks)
        with warnings.catch_warnings(action="error"):
            warnings.filterwarnings("ignore", "this is a PEFT model")
            exported = load_file(keepstep.load(url.removeprefix("file://")).export(self.out))
        torch.testing.assert_close(exported, torch.load(self.out / "whole.pt"), rtol=0, atol=0, check_dtype=False)
        if lora := {name.replace(".default.", "."): value for name, value in exported.items() if ".lora_" in name}:
            folder = keepstep.load(url.removeprefix("file://")).export(self.out / "adapter", format="peft")
            torch.testing.assert_close(load_file(folder / "adapter_model.safetensors"), lora, rtol=0, atol=0)
