"""DeepSpeed resumes bit for bit, in a plain loop and under the trainers. So does TRL."""

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from importlib.metadata import version
from pathlib import Path

import pytest

from keepstep.protocol.verification import read_verdict
from tests.accelerators.devices import FOUR_GPUS, SIMULATED, skip_without_compiler
from tests.keepstep.frameworks.exact_resume import step_lines
from tests.keepstep.frameworks.sharded_runs import ShardedRuns
from tests.keepstep.local_runs import store_checkpoint
from tests.keepstep.warm import WarmLauncher
from workers.checkpoint.catalog import stage_checkpoint


@pytest.fixture(scope="module")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    path = f"{sys.prefix}/bin:{os.environ['PATH']}"  # DeepSpeed compiles its Adam for CPUs with ninja
    variables = {"DS_ACCELERATOR": "cpu", "PATH": path, "TORCH_EXTENSIONS_DIR": f"{sys.prefix}/extensions", "TORCHDYNAMO_DISABLE": "1"}
    with closing(WarmLauncher(tmp_path_factory.mktemp("deepspeed"), "chosen_deepspeed.py", **variables)) as made:
        made.link.settimeout(500)
        yield made


@pytest.fixture
def runs(launcher: WarmLauncher, shm: Path, tmp_path: Path) -> ShardedRuns:
    return ShardedRuns(launcher, shm, tmp_path, "train_flat.py")


@pytest.mark.parametrize(
    "options",
    [
        "zero0",
        "zero0 fp16",
        "zero1 all_parts",
        "zero1 bf16 fp32_gradients",
        "zero2 bf16 accumulates background",
        "zero2 fp16 reordered",
        "zero2 offload bf16",
        "zero2 muon",
        "zero3 all_parts evaluates background",
        "zero3 bf16 accumulates",
        "zero3 fp16",
        "zero3 clamps gathers",
        "zero3 secondary evaluates",
        "zero3 offload background",
    ],
)
def test_an_engine_resumes_exactly_and_can_be_exported(runs: ShardedRuns, options: str) -> None:
    straight = runs.assert_exact(options, {7: 6 if "accumulates" in options else 7})
    assert (0 < int(straight["skipped="]) < 10) == ("fp16" in options)


@pytest.mark.parametrize("options", ["critic", "critic orig", "critic synced", "critic orig synced"])
def test_fsdp_resumes_exactly_if_its_optimizers_accumulate_differently(runs: ShardedRuns, options: str) -> None:
    runs.assert_exact(options, {5: 3})


def test_manual_gradient_accumulation_resumes_exactly(runs: ShardedRuns) -> None:
    runs.assert_exact("zero2 by_hand", {7: 6})


def test_a_change_to_a_gathered_copy_warns(runs: ShardedRuns) -> None:
    runs.run("zero3 clamps")
    assert "changed gain outside GatheredParameters" in runs.warnings()


@pytest.mark.parametrize("options", ["zero2 bf16 stages", "zero3 stages"])
def test_a_later_stage_resumes_exactly_with_the_model_of_an_earlier_one(runs: ShardedRuns, options: str) -> None:
    straight = runs.run(options)
    runs.run(f"{options} kill:17", code=-9)
    resumed = runs.run(options, after=16)  # a repeated step must prove that the state is this stage's
    assert (resumed["result="], len(step_lines(resumed))) == (straight["result="], 8)
    expected = ("Stage 2", "KeepStep can tell the trainings")  # one line begins both stages, so only their order tells them apart
    assert all(line.startswith(expected) for line in runs.warnings().splitlines()), runs.warnings()


def test_another_number_of_ranks_is_refused(runs: ShardedRuns) -> None:
    runs.run("zero2 elastic")
    assert "model has flat shards that fit only 2 ranks" in runs.warnings()
    url = store_checkpoint(runs.shm, runs.out / "storage", 12, 2)
    assert "written by 2 ranks, but this job has 3" in stage_checkpoint(url, runs.shm, "staged", [0, 1, 2], 3).text


@pytest.mark.parametrize(
    ("options", "error"),
    [("zero2 reordered", "parameters and their order was"), ("zero3", "but is now DeepSpeedZero"), ("zero2 inner", "Pass that engine")],
)
def test_a_state_that_would_be_misread_is_refused(runs: ShardedRuns, options: str, error: str) -> None:
    runs.run("zero2 kill:3", code=-9)
    runs.run(options, after=3, code=1)
    assert error in runs.launcher.text(0)


@pytest.mark.parametrize("options", ["zero2", "zero3 all_parts"])
def test_a_changed_learning_rate_overrides_the_saved_one(runs: ShardedRuns, options: str) -> None:
    runs.run(f"{options} kill:4", code=-9)
    assert float(runs.run(f"{options} new_rate", after=4)["rate="]) == pytest.approx(0.002 * 0.7**4)


def resume_step_by_kill_step(options: str) -> dict[int, int]:
    return {7: 6} if options.startswith("accelerate") else {4: 4, 6: 6}


@pytest.mark.parametrize(
    "options",
    [
        "transformers zero2",
        "transformers zero3",
        "lightning zero2",
        "lightning zero3",
        "accelerate zero2",
        "trl ddp",
        "trl ddp dpo syncs",
        "trl ddp grpo",
        "trl zero3",
        "trl zero3 dpo syncs",
    ],
)
def test_deepspeed_and_trl_resume_exactly_under_a_trainer(launcher: WarmLauncher, shm: Path, tmp_path: Path, options: str) -> None:
    ShardedRuns(launcher, shm, tmp_path, "train_sharded_trainers.py").assert_exact(options, resume_step_by_kill_step(options))


@pytest.mark.parametrize(("sharding", "shards"), [("fsdp2", "*.distcp"), ("zero2", "*_optim_states.pt")])
def test_lightning_reads_only_intact_shards(launcher: WarmLauncher, shm: Path, tmp_path: Path, sharding: str, shards: str) -> None:
    runs = ShardedRuns(launcher, shm, tmp_path, f"train_sharded_trainers.py lightning {sharding} checkpoints")
    straight = runs.run("")
    runs.run("kill:6", code=-9)
    assert "read=" in runs.run("reads kill:9", 6, -9)
    os.truncate(max(tmp_path.rglob(shards)), 100)
    resumed = runs.run("reads", 9)
    assert ("read=" in resumed, resumed["result="]) == (False, straight["result="])


@pytest.mark.parametrize("use_cpu", ["true", "false"])
def test_the_trainer_on_cpus_names_the_patch(launcher: WarmLauncher, shm: Path, tmp_path: Path, use_cpu: str) -> None:
    runs = ShardedRuns(launcher, shm, tmp_path, "train_sharded_trainers.py")
    runs.run("transformers zero2 unpatched", code=1, KEEPSTEP_MIN_PROTECTION="snapshots", ACCELERATE_USE_CPU=use_cpu)
    assert "need a patch of accelerate" in launcher.text(0)


@pytest.fixture(scope="module")
def simulated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    skip_without_compiler()
    with closing(
        WarmLauncher(tmp_path_factory.mktemp("simulated"), "chosen_deepspeed.py", DS_ACCELERATOR="cpu", **SIMULATED, **FOUR_GPUS)
    ) as made:
        yield made


@pytest.mark.parametrize(
    "options", ["transformers fsdp1", "transformers fsdp2", "accelerate fsdp2", "trl fsdp2", "trl fsdp1 dpo", "trl fsdp2 dpo syncs"]
)
def test_fsdp_resumes_exactly_on_the_simulated_device(simulated: WarmLauncher, shm: Path, tmp_path: Path, options: str) -> None:
    if "syncs" in options and version("trl").startswith("1.21."):
        pytest.skip("this TRL cannot update a reference model under FSDP2, also outside of a job")
    ShardedRuns(simulated, shm, tmp_path, "train_sharded_trainers.py").assert_exact(options, resume_step_by_kill_step(options))


def test_ranks_gather_a_reference_model_alike_if_one_skips_a_snapshot(simulated: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    runs = ShardedRuns(simulated, shm, tmp_path, "train_sharded_trainers.py trl fsdp2 dpo gradients_only")
    assert runs.run("skips")["result="] == runs.run("")["result="]


@pytest.mark.parametrize("stage", [1, 3])
@pytest.mark.parametrize(("forgotten", "verification"), [("nothing", "exact"), ("data", "differs")])
def test_the_own_resume_of_deepspeed_gets_its_verdict(
    launcher: WarmLauncher, shm: Path, stage: int, forgotten: str, verification: str
) -> None:
    for _ in range(2):
        launcher.run(shm, 2, f"{Path(__file__).parent}/programs/deepspeed_resumes_itself.py {stage} {forgotten}", [0, 0])
    verdict = read_verdict(shm, 0, launcher.generation)
    assert (verdict.verification, verdict.step) == (verification, 6)
