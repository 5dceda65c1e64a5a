"""Checks in one process that a fit continues inside the epoch of the script's own data. $CASES selects tests."""

import contextlib
import itertools
import json
import os
import sys
from functools import partial
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf

import keepstep.keras
import keepstep.run.start
from keepstep.data import Batches
from keepstep.frameworks.tensorflow.adapter import TensorFlowAdapter
from keepstep.frameworks.tensorflow.legacy_keras import PACKAGES
from keepstep.integrations.keras.fit_input import FitInput
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage

tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], [tf.config.LogicalDeviceConfiguration()] * 2)
X = np.eye(14, dtype=np.float32)  # an epoch has 4 steps
both = pytest.mark.parametrize("package", PACKAGES)


def shuffled():
    return tf.data.Dataset.from_tensor_slices((X, X)).shuffle(14).batch(4)


def generate():
    while True:
        yield from ((X[start : start + 2],) * 2 for start in range(0, 14, 2))


def interleaved(inner=shuffled, **options):
    return tf.data.Dataset.range(2).interleave(lambda _: inner().take(2), **options)


def ordered():
    return tf.data.Dataset.from_tensor_slices((X, X)).batch(4)


class Rotating(keras.utils.PyDataset):
    rows = X

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return (self.rows[3 * index : 3 * index + 3],) * 2

    def on_epoch_end(self):
        self.rows = np.roll(self.rows, 1, axis=0)


INPUTS = {
    "mixed": lambda: {"x": tf.data.Dataset.sample_from_datasets([interleaved(num_parallel_calls=2), ordered()]).take(4)},
    "arrays": lambda: {"x": X, "y": X, "batch_size": 4},
    "dataset": lambda: {"x": shuffled().map(lambda x, y: (x + tf.random.uniform(()), y)).prefetch(2)},
    "unknown_length": lambda: {"x": shuffled().filter(lambda x, y: True), "validation_data": (X, X)},
    "endless": lambda: {"x": shuffled().repeat(), "steps_per_epoch": 5},
    "cached": lambda: {"x": shuffled().cache().shuffle(4)},
    "validated": lambda: dict.fromkeys(("x", "validation_data"), shuffled()),
    "generator": lambda: {"x": generate(), "steps_per_epoch": 4},
    "from_generator": lambda: {"x": tf.data.Dataset.from_generator(generate, (tf.float32,) * 2, ((2, 14),) * 2).take(4)},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KEEPSTEP_STAGE", "one")
    monkeypatch.setenv("KEEPSTEP_SHM", str(tmp_path))


def train(kind, step=0, fails_after=None, package=keras, seed=1, is_automatic=False, is_mirrored=False, fits=((0, 3),)):
    """Return (batch number, loss, weights) after each step, and the histories, as in a new process that resumes after ``step``."""
    package.backend.clear_session()
    package.utils.set_random_seed(1)
    tf.random.set_seed(seed)
    StatusPage.create(Path("board-0"), 0, 0)
    restore = json.dumps({"step": step, "source": "memory"} if step else None)
    environment = read_environment({"KEEPSTEP_SHM": str(Path.cwd()), "KEEPSTEP_SNAPSHOT_EVERY": "1", "KEEPSTEP_RESTORE": restore})
    adapter = TensorFlowAdapter("none", None)
    adapter.strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"]) if is_mirrored else tf.distribute.get_strategy()
    run = keepstep.run.start.current_run = keepstep.Run(environment, adapter)
    with adapter.strategy.scope():
        layers = [package.layers.Dense(14), package.layers.Dropout(0.2 if package is keras else 0.0)]
        model = package.Sequential(layers if is_automatic else [package.Input((14,)), *layers])
        model.compile(package.optimizers.SGD(0.1, momentum=0.5 if seed else 0.0), "mse")
    steps, histories, arguments = [], [], INPUTS[kind]()

    def record(batch, logs):
        steps.append((batch, logs["loss"], model.get_weights()[0].tolist()))
        if run.steps == fails_after:
            raise InterruptedError

    callbacks = [package.callbacks.LambdaCallback(on_train_batch_end=record)]
    callbacks += [] if is_automatic else [keepstep.keras.KeepStep(run)]
    with contextlib.suppress(InterruptedError):
        for first, end in fits:
            os.environ["KEEPSTEP_STAGE"] = f"until epoch {end}"
            histories.append(model.fit(**arguments, initial_epoch=first, epochs=end, callbacks=callbacks, verbose=0).history)
    return steps, histories


def warnings():
    return " ".join(text for _, _, text in read_notes(Path.cwd(), ()).values())


def assert_exact(kind, failures, **options):
    whole, histories = train(kind, **options)
    assert len(whole) >= 12
    spans = list(zip((0, *failures), (*failures, None), strict=True))
    results = list(itertools.starmap(partial(train, kind, **options), spans))  # in a loop, each would be a new stage
    assert [steps for steps, _ in results] == [whole[step : failure and failure + 1] for step, failure in spans]
    assert results[-1][1] == histories


def assert_unseeded_arrays_resume(**options):
    before, _ = train("arrays", 0, 9, seed=None, **options)
    after, _ = train("arrays", 9, seed=None, **options)
    assert (before[9], len(after), warnings()) == (after[0], 3, "")
    weights = np.array([weights for _, _, weights in before[3:9] + after])
    epochs = np.diff(weights, axis=0).any(axis=2).reshape(2, 4, 14)  # a sample changes only its own row
    assert (epochs.sum(axis=1) == 1).all()
    assert (epochs[0] != epochs[1]).any() or keras.__version__.startswith("3.16")  # it has one order for all epochs


def test_arrays_without_a_seed():
    assert_unseeded_arrays_resume(is_automatic=True)


@both
def test_mirrored_arrays_without_a_seed(package):
    assert_unseeded_arrays_resume(package=package, is_mirrored=True)


@both
@pytest.mark.parametrize("kind", INPUTS)
def test_each_input(kind, package):
    assert_exact(kind, [4, 11], package=package)
    assert kind in warnings() if "generator" in kind else not warnings()


@both
def test_unchanged_fits_share_a_dataset(package):
    assert_exact("dataset", [2, 8, 13], package=package, is_automatic=True, fits=((0, 2), (2, 4)))


@both
def test_mirrored_dataset(package):
    assert_exact("dataset", [9], package=package, is_mirrored=True)


@both
def test_a_script_may_pass_the_saved_epoch(package):
    before, _ = train("dataset", 0, 8, package)
    assert train("dataset", 8, 8, package, fits=((2, 3),))[0] == before[8:]


def test_a_dataset_without_a_seed_warns_and_makes_no_more_updates():
    train("dataset", 0, 1, seed=None)
    assert "set_random_seed" in warnings()
    assert len(train("dataset", 1, seed=None)[0]) == 11


@pytest.mark.parametrize("seed", [None, 1])
def test_random_orders_warn(seed):
    def risk(dataset):
        return FitInput({"x": dataset.prefetch(1)}, is_legacy=False).find_risk() or ""

    tf.random.set_seed(seed)
    shuffled = ordered().shuffle(4)
    assert not risk(shuffled) if seed else "set_random_seed" in risk(shuffled)
    options = tf.data.Options()
    options.deterministic = False
    assert "deterministic=False" in risk(ordered().with_options(options))


@both
def test_a_new_stage_keeps_its_initial_epoch_after_a_restart(package):
    train("arrays", 0, 1, package)
    train("arrays", 1, package=package)
    model, data = package.Sequential([package.Input((14,)), package.layers.Dense(14)]), Batches((X, X), 7)
    model.compile("sgd", "mse")
    callback = keepstep.keras.KeepStep(keepstep.run.start.current_run, data=data)
    assert model.fit(data.dataset(), initial_epoch=5, epochs=7, callbacks=[callback], verbose=0).epoch == [5, 6]


@both
def test_skipped_and_later_fits_keep_their_initial_epoch(package):
    assert_exact("dataset", [6], package=package, is_automatic=True, fits=((2, 3), (5, 6), (8, 9)))


def test_a_py_dataset_warns_and_makes_no_more_updates(monkeypatch):
    monkeypatch.setitem(INPUTS, "rotating", lambda: {"x": Rotating()})
    train("rotating", 0, 6)
    assert "Rotating" in warnings()
    assert [batch for batch, _, _ in train("rotating", 6)[0]] == [2, 3, 0, 1, 2, 3]
    assert keepstep.run.start.current_run.parts["model"].optimizer.iterations.numpy() == 12


def test_data_that_positions_itself_differs(monkeypatch):
    monkeypatch.setitem(INPUTS, "skipping", lambda: {"x": ordered().repeat().skip(step), "steps_per_epoch": 4})
    for step in (0, 5):
        monkeypatch.setenv("KEEPSTEP_STAGE", "one")  # this loop stands for restarts
        train("skipping", step, 6)
    assert json.loads(Path("verification-0.json").read_text())["verification"] == "differs"


def test_a_slow_replay_gives_up_and_makes_no_more_updates(monkeypatch):
    monkeypatch.setattr("keepstep.integrations.keras.callback.REPLAY_LIMIT_S", 0)
    train("endless", 0, 11)
    assert len(train("endless", 11)[0]) == 4
    assert "gave up" in warnings()


if __name__ == "__main__":
    options = ["-c", "/dev/null", "-p", "no:cacheprovider", "--noconftest", "--tb=short", "--basetemp=tmp"]
    sys.exit(pytest.main([*options, "-k", os.environ["CASES"], __file__]))
