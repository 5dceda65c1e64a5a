"""TensorFlow on several workers, tf_keras and loss scaling. A real launcher forks the ranks."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.data import Batches
from keepstep.protocol.notes import read_notes
from tests.keepstep.frameworks.exact_resume import final_weights, newest_complete_step, step_lines
from tests.keepstep.group import run_without_launcher
from tests.keepstep.restored import read_snapshot
from tests.keepstep.warm import WarmLauncher
from workers.checkpoint.catalog import stage_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share

pytestmark = pytest.mark.exhaustive

Train = Callable[..., list[dict[str, str]]]


@pytest.fixture
def launcher(warm_tensorflow: WarmLauncher) -> WarmLauncher:
    return warm_tensorflow


@pytest.fixture
def train(launcher: WarmLauncher, shm: Path) -> Train:
    def run(args: str, ranks: int = 2, code: int = 0, step: int = 0, staged: str | None = None, **env: str) -> list[dict[str, str]]:
        restore = {"step": step, "source": "storage" if staged else "memory", "staged": staged} if step else None
        env = {"KEEPSTEP_STRATEGY": "multi_worker_mirrored" if ranks > 1 or staged else "mirrored", "KEEPSTEP_DEVICES": "2"} | env
        return launcher.run(shm, ranks, f"train_workers.py {args}", [code] * ranks, restore, **env)

    return run


def assert_exact(train: Train, args: str, ranks: int) -> list[dict[str, str]]:
    """Kill the training in its third epoch, and compare all later output with an undisturbed run. Return that run's output."""
    straight = train(args, ranks)
    train(f"{args} kill:10", ranks, -9)
    for resumed, whole in zip(train(args, ranks, step=9), straight, strict=True):
        assert list(step_lines(resumed).items()) == list(step_lines(whole).items())[9:] != []
        assert final_weights(resumed) == final_weights(whole)
    return straight


@pytest.mark.parametrize(("gpus", "implementation"), [(1, "AUTO"), (2, "NCCL")])
def test_workers_with_their_own_gpus_use_nccl(launcher: WarmLauncher, shm: Path, gpus: int, implementation: str) -> None:
    ranks = launcher.run(shm, 2, f"tensorflow_with_gpus.py {gpus}", [0, 0], KEEPSTEP_STRATEGY="multi_worker_mirrored")
    assert [(rank["implementation="], rank["sum="]) for rank in ranks] == [(implementation, "2")] * 2


def test_the_launcher_has_no_threads_that_a_fork_would_lose(launcher: WarmLauncher) -> None:
    names = [path.read_text().strip() for path in Path(f"/proc/{launcher.process.pid}/task").glob("*/comm")]
    assert len([name for name in names if name != "jemalloc_bg_thd"]) == 1, names  # pyarrow's allocator handles forks


def test_tf_keras_fit_resumes_with_its_metrics_rate_and_loss_scale(train: Train, shm: Path) -> None:
    first, second = assert_exact(train, "tf_keras fit float16", 2)
    assert final_weights(first) == final_weights(second)
    assert read_notes(shm, ()) == {}
    state = read_snapshot(shm, 1, range(2), 12)
    assert "dense/kernel:0" in state.shared["model"]  # so a lost node gets it from any other
    assert "batch_normalization/moving_mean:0" in state.own["parts"]["model"]
    ended, _ = train("tf_keras fit float16", step=12)
    assert (step_lines(ended), final_weights(ended)) == ({}, final_weights(first))


def test_a_custom_loop_resumes_and_the_workers_split_each_batch(train: Train) -> None:
    outputs, batches = assert_exact(train, "keras loop", 2), Batches(41, 12, seed=2).forever()
    for step in range(1, 13):
        assert [sample for output in outputs for sample in json.loads(output[f"step={step}"])] == next(batches).tolist()


def test_keras_3_resumes_with_its_loss_scale(train: Train) -> None:
    (output,) = assert_exact(train, "keras fit float16", 1)
    assert any(f"updates={count}" in output for count in range(1, 12))  # some steps overflowed


@pytest.mark.parametrize(("args", "ranks"), [("tf_keras fit legacy", 2), ("tf_keras loop", 3), ("tf_keras fit watched", 1)])
def test_other_combinations_resume(train: Train, args: str, ranks: int) -> None:
    assert_exact(train, args, ranks)


def test_workers_stop_after_the_same_step_and_fewer_may_continue(train: Train, launcher: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    stopped = train("tf_keras fit elastic watched stop:4", KEEPSTEP_SNAPSHOT_EVERY="100")
    assert ([len(step_lines(output)) for output in stopped], newest_complete_step(shm, 2)) == ([6, 6], 6)
    share = write_share(shm, str(tmp_path), 6, 1, launcher.generation, 0, 1, [0, 1])
    record = commit_checkpoint(str(tmp_path), "job", 1, launcher.generation, 6, 2, [share], 0.0, 1.0)
    assert stage_checkpoint(record.url, shm, "staged", [0], 1) is None
    train("tf_keras fit", 1, code=1, step=6, staged="staged")
    assert "2 ranks saved the state of step 6, but this job now has 1" in launcher.text(0)
    (alone,) = train("tf_keras fit elastic", 1, step=6, staged="staged")
    assert list(step_lines(alone)) == [f"step={step}" for step in range(7, 13)]


def test_another_number_of_devices_continues_at_the_same_batch_and_says_so(train: Train, launcher: WarmLauncher) -> None:
    train("keras fit kill:10", 1, -9)
    assert list(step_lines(train("keras fit", 1, step=9, KEEPSTEP_DEVICES="1")[0])) == ["step=10", "step=11", "step=12"]
    assert launcher.text(0).count("Resuming the state of 2 devices with 1") == 1


@pytest.mark.parametrize(
    ("args", "ranks", "remedy"),
    [
        ("keras fit", 2, "Use `import tf_keras as keras`"),
        ("tf_keras fit unbuilt", 1, "Build it first, with an Input"),
        ("keras loop unbuilt", 1, "Call optimizer.build(model.trainable_variables)"),
    ],
)
def test_what_cannot_work_is_explained_before_the_first_step(
    train: Train, launcher: WarmLauncher, args: str, ranks: int, remedy: str
) -> None:
    assert step_lines(train(args, ranks, code=1)[0]) == {}
    assert remedy in launcher.text(0)


def test_the_single_process_tests_in_keras_state_pass(launcher: WarmLauncher, tmp_path: Path) -> None:
    launcher.alone("keras_state.py", tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


# Groups of the tests in keras_inputs.py, so that none of them takes too long.
GROUPS = ("each_input and tf_keras", "each_input and not tf_keras", "initial_epoch", "not (each_input or initial_epoch)")


@pytest.mark.parametrize("cases", GROUPS)
def test_a_fit_continues_inside_the_epoch_of_its_own_data(launcher: WarmLauncher, tmp_path: Path, cases: str) -> None:
    launcher.alone("keras_inputs.py", tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", CASES=cases)


def test_keras_on_another_backend_steps_down(tmp_path: Path) -> None:
    run_without_launcher("keras_backend.py", cwd=tmp_path)
