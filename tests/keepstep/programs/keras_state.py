"""Checks in one process that TensorFlow state is saved, or that the user learns why not."""

import contextlib
import json
import re
import sys
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf
import tf_keras

from keepstep.data import Batches
from keepstep.frameworks.tensorflow.adapter import TensorFlowAdapter
from keepstep.frameworks.tensorflow.keras_variables import pair_with_replicas
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker
from keepstep.keras import KeepStep
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.snapshot.slots import list_snapshots
from keepstep.state.tree import StateError

GUIDE = Path(__file__).parents[3] / "docs" / "tutorial/tensorflow.md"
X = np.random.default_rng(0).random((8, 2), np.float32)
both = pytest.mark.parametrize("package", [keras, tf_keras])


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(package, step=0, every="1"):
    """Return (run, model, data) as in a new process that resumes after ``step``."""
    package.backend.clear_session()
    package.utils.set_random_seed(1)
    StatusPage.create(Path("board-0"), 0, 0)
    restore = json.dumps({"step": step, "source": "memory"} if step else None)
    environment = read_environment({"KEEPSTEP_SHM": str(Path.cwd()), "KEEPSTEP_SNAPSHOT_EVERY": every, "KEEPSTEP_RESTORE": restore})
    model = package.Sequential([package.Input((2,)), package.layers.Dense(3), package.layers.Dense(2)])
    model.compile("sgd", "mse")
    return Run(environment, TensorFlowAdapter("none", None)), model, Batches((X, X), 4)


def warnings():
    return " ".join(text for _, _, text in read_notes(Path.cwd(), ()).values())


def test_a_checkpoint_cannot_choose_where_a_callback_writes() -> None:
    callback, warned = keras.callbacks.ModelCheckpoint("best.keras"), []
    attributes = AttributeTracker({"saver": callback}, {}, lambda _, path, text: warned.append(path))
    attributes.load_state_dict({"saver": {"filepath": {"value": "/elsewhere.keras"}, "best": {"value": 0.5}}})
    assert (callback.filepath, callback.best, warned) == ("best.keras", 0.5, ["saver.filepath"])


@both
def test_the_best_model_replaces_a_stale_upload_in_a_retry(package) -> None:
    def track():
        return AttributeTracker({"saver": package.callbacks.ModelCheckpoint("best.keras")}, {}, lambda *_: None)

    for job in ("first", "retry"):
        Path(job).mkdir()
        Path(job, "best.keras").write_text(job)
    with contextlib.chdir("first"):
        state = track().state_dict()
    with contextlib.chdir("retry"):
        track().load_state_dict(state)
    assert Path("retry/best.keras").read_text() == "first"


def test_a_module_saves_the_keras_objects_in_it(monkeypatch):
    for step in (0, 1):
        monkeypatch.setenv("KEEPSTEP_STAGE", "one")  # this loop stands for restarts
        run, model, _ = start(keras, step)
        module, noise, scale = tf.Module(), tf.random.Generator.from_seed(1), keras.Variable(1.0)
        module.inner = tf.Module()
        module.inner.held = [model, {"noise": noise, "scale": scale}]
        run.restore(module=module)
        for variable in (*model.variables, noise.state, scale):
            if not step:
                variable.assign(tf.ones_like(variable) * 7)
            assert np.all(variable.numpy() == 7)
        run.step()
    module.optimizer = keras.optimizers.Adam()
    with pytest.raises(StateError, match=r"Call module\.optimizer\.build"):
        TensorFlowAdapter("none", None).begin({"module": module})


@both
def test_a_fit_that_would_lose_the_position_is_refused(package):
    run, model, data = start(package)
    for dataset, steps, remove in [
        (data.dataset(), 2, "steps_per_epoch"),
        (data.dataset().repeat().prefetch(2), 2, ".repeat() and steps_per_epoch"),
        (data.dataset().cache().shuffle(2), None, ".cache() and .shuffle()"),
    ]:
        with pytest.raises(StateError, match=re.escape(f"Remove {remove}.")):
            model.fit(dataset, steps_per_epoch=steps, callbacks=[KeepStep(run, data=data)])


def test_forgotten_data_and_late_parts_are_named():
    run, model, data = start(keras)
    model.fit(X, X, steps_per_epoch=1, validation_data=data.dataset(), callbacks=[KeepStep(run)])
    assert not warnings()
    model.fit(data.dataset().prefetch(1), callbacks=[KeepStep(run, elastic=False, mean=keras.metrics.Mean())])
    assert "every epoch has the same order" in warnings()
    assert re.findall(r"cannot add (\w+)", warnings()) == ["mean"]


@both
def test_the_fine_tuning_of_the_guide_resumes_in_its_second_fit(package, monkeypatch):
    monkeypatch.setenv("KEEPSTEP_STAGE", "one")  # it resumes from another line
    (recipe,) = (block for block in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S) if "trainable = False" in block)

    def train(step, fails_after=None):
        run, model, data = start(package, step)
        run.adapter.strategy = tf.distribute.get_strategy()
        run.step = lambda **metrics: 1 / 0 if run.steps == fails_after else Run.step(run, **metrics)
        with contextlib.suppress(ZeroDivisionError):
            exec(recipe, {"run": run, "model": model, "base": model.layers[0], "data": data, "keras": package, "KeepStep": KeepStep})
        return [weights.tolist() for one in (model, package.models.load_model("head.keras")) for weights in one.get_weights()]

    whole = train(0)
    assert train(0, fails_after=7) != whole
    assert (train(7), warnings()) == (whole, "")

    run, model, data = start(package, 10)
    run.restore(model=model, data=data)
    with pytest.raises(StateError, match="but the saved state has"):  # no later fit took the saved optimizer
        run.step()


def test_each_model_of_a_cross_validation_is_a_stage():
    def train(step, fails_after=None):
        run, results = start(keras, step)[0], []
        run.step = lambda **metrics: 1 / 0 if run.job_steps == fails_after else Run.step(run, **metrics)
        with contextlib.suppress(ZeroDivisionError):
            for fold in (1, 2):
                model, data = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)]), Batches((X, X * fold), 4)
                model.compile("adam", "mse")
                history = model.fit(data.dataset(), epochs=2, callbacks=[KeepStep(run, data=data)]).history
                results.append((history["loss"], model.get_weights()[0].tolist()))
        return results

    whole = train(0)
    assert train(0, fails_after=5) == whole[:1]
    assert train(5) == whole


@pytest.mark.parametrize(("aggregation", "expected"), [("SUM", [3, 0, 0]), ("MEAN", [1, 2, 1])])
def test_partial_sums_keep_their_total_on_more_devices(aggregation, expected):
    variable = tf.Variable(0.0, synchronization=tf.VariableSynchronization.ON_READ, aggregation=tf.VariableAggregation[aggregation])
    assert [value for _, value in pair_with_replicas(variable, "abc", [np.array(1.0), np.array(2.0)])] == expected


@pytest.mark.parametrize(("half", "kept"), [(False, 3), (True, 2)])
def test_a_step_that_never_ended_is_not_kept(half, kept):
    run, model, _ = start(keras, every="2")
    run.restore(model=model)
    for _ in range(3):
        model.train_on_batch(X, X)
        run.step()
    if half:
        model.train_on_batch(X, X)
    run.close()
    assert max(h.step for h in list_snapshots(Path.cwd(), [0], verify=True)) == kept


def test_a_model_that_was_built_outside_our_strategy_resumes(monkeypatch):
    trained = []
    for step in (0, 1):
        monkeypatch.setenv("KEEPSTEP_STAGE", "one")  # this loop stands for restarts
        run, model, data = start(keras, step)
        run.adapter.strategy = tf.distribute.MirroredStrategy(["/cpu:0"])
        model.compile("adam", "mse")
        trained.clear()
        counter = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: trained.append(batch))
        model.fit(data.dataset(), verbose=0, callbacks=[KeepStep(run, data=data), counter])
        assert int(model.optimizer.iterations.numpy()) == 2
        assert len(trained) == 2 - step


if __name__ == "__main__":
    sys.exit(pytest.main(["-c", "/dev/null", "-p", "no:cacheprovider", "--noconftest", "--tb=short", "--basetemp=tmp", __file__]))
