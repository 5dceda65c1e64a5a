"""Which libraries a launcher preloads, and that ranks do not notice."""

import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.launcher.command.program import PythonProgram
from keepstep.launcher.preload.libraries import find_libraries
from keepstep.launcher.preload.side_effects import record_environment_reads
from keepstep.protocol.notes import read_notes
from tests.keepstep.launcher.launcher_process import LauncherProcess


@pytest.mark.parametrize(
    ("code", "modules"),
    [
        ("import json, lightning_like", []),
        ("import lightning.pytorch as pl, accelerate", ["lightning.pytorch", "accelerate"]),
        ("from transformers import Trainer", ["transformers", "transformers.Trainer"]),
        ("import model", ["accelerate"]),
        ("import sklearn.svm, xxhash, tensorflow, keepstep, torchtitan.train", ["torchtitan.train"]),
        ("if wanted:\n    import sklearn, peft", ["peft"]),
        ("def later():\n    import sklearn, trl\nimport peft", ["peft", "trl"]),
        ("import unsloth, trl", []),
        ("def later():\n    import trl\nimport peft, unsloth", ["peft"]),
        ("os.environ['HF_HOME'] = 'x'; sys.path.append('..'); import transformers", ["transformers"]),
        ("if True print(1)", []),
    ],
)
def test_known_libraries_are_preloaded_in_the_programs_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, modules: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model.py").write_text("import accelerate")
    assert find_libraries(PythonProgram("python", [], "code", [code]), {"torch"}, {}) == modules


@pytest.mark.parametrize(
    ("kind", "start"), [("module", "project.train"), ("module", "project"), ("code", "from project.train import main")]
)
@pytest.mark.parametrize(("first", "modules"), [("", ["transformers"]), ("import unsloth", [])])
def test_a_package_runs_before_its_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, start: str, first: str, modules: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "project").mkdir()
    for name, code in {"__init__": first, "__main__": "from . import train", "train": "import transformers"}.items():
        (tmp_path / "project" / f"{name}.py").write_text(code)
    assert find_libraries(PythonProgram("python", [], kind, [start]), {"torch"}, {}) == modules


@pytest.mark.parametrize(
    ("code", "modules"),
    [
        ("import peft", ["peft", "deepspeed"]),
        ("def later():\n    import trl", ["trl", "deepspeed"]),
        ("import deepspeed, peft", ["deepspeed", "peft"]),
        ("import json", []),
        ("import peft, unsloth", ["peft"]),
    ],
)
def test_implied_libraries_come_last_and_only_after_code_that_we_have_read(code: str, modules: list[str]) -> None:
    assert find_libraries(PythonProgram("python", [], "code", [code]), {"torch"}, {}, ["deepspeed"]) == modules


def test_of_an_installed_module_only_the_imports_are_preloaded() -> None:
    found = find_libraries(PythonProgram("python", [], "module", ["accelerate.commands.merge"]), {"torch"}, {})
    assert (found[0], "accelerate.utils.merge_fsdp_weights" in found, "accelerate.commands.merge" in found) == ("accelerate", True, False)


def test_a_copy_of_the_environment_reads_no_variable() -> None:
    with record_environment_reads() as read:
        _ = dict(os.environ), {**os.environ}, os.environ.copy(), list(os.environ.items()), os.getenv("WANTED"), os.environ["PATH"]
    assert read == {"WANTED", "PATH"}


CONFIGURED = """
import importlib, os, sys, settings
preloaded = "deepspeed" in sys.modules
def load():
    import peft
exec(os.environ["CASE"])
assert sys.modules["peft"].ARGS == sys.argv[1:]
print(preloaded, sys.modules["peft"].HOME)
"""
JOIN = "import torch.distributed as d; d.init_process_group('gloo', store=d.HashStore(), rank=0, world_size=1)"


@pytest.mark.exhaustive
def test_a_variable_that_an_installed_package_sets_takes_effect(
    launch: Callable[..., LauncherProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (site := tmp_path / "hook/site").mkdir(parents=True)
    (site / "peft.py").write_text("import os, sys; HOME, ARGS = os.getenv('PEFT_HOME'), sys.argv[1:]")
    (site / "deepspeed.py").touch()
    (site / "settings.py").write_text("import os\ndef put(name): os.environ[name] = os.getenv(name, '') + 'x'; os.chdir('/')")
    (site.parent / "sitecustomize.py").write_text(f"import sys; sys.path.insert(1, {str(site)!r})")
    monkeypatch.setenv("PYTHONPATH", str(site.parent), prepend=os.pathsep)
    monkeypatch.setenv("ACCELERATE_USE_DEEPSPEED", "true")  # implies its preload
    files = {"train.py": CONFIGURED, "vendored/peft.py": "HOME, ARGS = 'vendored', ['--mine']"}
    launcher = launch(["python", "train.py", "--mine"], files=files, framework="pytorch")
    for case, last_line, events in [
        ("settings.put('OTHER'); load(); settings.put('PEFT_HOME'); load(); import deepspeed", "True None", []),
        ("settings.put('PEFT_HOME'); load()", "False x", ["ColdStart"]),
        ("settings.put('PEFT_HOME'); importlib.import_module('peft')", "False x", []),
        ("settings.put('TORCH_SETTING'); load()", "False None", ["ColdStart"]),
        ("sys.argv.append('--more'); load()", "False None", ["ColdStart"]),
        ("sys.path.append('vendored'); sys.path.insert(0, 'empty'); load()", "True None", []),
        ("sys.path.insert(0, 'vendored'); load()", "False vendored", ["ColdStart"]),
        (f"{JOIN}; settings.put('PEFT_HOME'); load()", "True None", ["Misconfigured"]),
    ]:
        known = read_notes(launcher.shm, ())
        code, output = launcher.run(case, RANK="0")
        assert (code, output.splitlines()[-1]) == (0, last_line), output
        assert [reason for _, reason, _ in read_notes(launcher.shm, known).values()] == events
    assert "KeepStep" not in launcher.run("import missing")[1]  # in the traceback


@pytest.mark.exhaustive
def test_a_variable_that_a_framework_reads_takes_effect(launch: Callable[..., LauncherProcess]) -> None:
    code = "import os, sys; is_warm = 'torch' in sys.modules; exec(os.environ['CASE']); print(is_warm)"
    launcher = launch(["python", "-c", code], framework="pytorch")
    threads = "os.environ['OMP_NUM_THREADS'] = '7'"
    is_warm_by_case = {
        f"{threads}; import numpy": "False",
        f"import numpy; {threads}; import torch": "False",
        f"import keepstep; {threads}; keepstep.start": "False",
        f"import torch; {threads}; import numpy, keepstep": "True",
        "os.environ['TORCH_HOME'] = 'x'; import torch": "True",
    }
    assert {case: launcher.run(case)[1].split()[-1] for case in is_warm_by_case} == is_warm_by_case


@pytest.mark.exhaustive
def test_lightning_is_preloaded_and_knows_its_rank(launch: Callable[..., LauncherProcess]) -> None:
    code = "import sys; print('lightning' in sys.modules); import lightning as L; print(L.pytorch.utilities.rank_zero_only.rank)"
    launcher = launch(["python", "-c", code], framework="pytorch")
    assert [launcher.run(), launcher.run()] == [(0, "True\n0\n"), (0, "True\n1\n")]


UNSAFE = {
    "peft": ("import os; RANK = os.getenv('RANK')", "reads RANK at import"),
    "trl": ("import os; 'RANK' in os.environ or os._exit(1)", "crashes"),
    "evaluate": ("import threading as t; t.Thread(target=t.Event().wait, daemon=True).start()", "starts a thread"),
}


@pytest.mark.exhaustive
def test_an_unsafe_library_costs_only_its_own_import(
    launch: Callable[..., LauncherProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (site := tmp_path / "hook/site").mkdir(parents=True)
    libraries = {name: code for name, (code, _) in UNSAFE.items()} | {"datasets": "import torch; torch.cuda.is_available()", "unknown": ""}
    for name, text in libraries.items():
        (site / f"{name}.py").write_text(text)
    (site.parent / "sitecustomize.py").write_text(f"import sys; sys.path.insert(1, {str(site)!r})")
    monkeypatch.setenv("PYTHONPATH", str(site.parent), prepend=os.pathsep)
    code = f"import sys; print(*sys.modules.keys() & {[*libraries]}); import {', '.join(libraries)}; print(peft.RANK)"
    launcher = launch(["python", "-c", code], framework="pytorch")
    assert [launcher.run(), launcher.run()] == [(0, "datasets\n0\n"), (0, "datasets\n1\n")]
    for name, (_, reason) in UNSAFE.items():
        assert reason in launcher.ready.left_to_ranks[name]


@pytest.mark.exhaustive
@pytest.mark.parametrize("flags", [[], pytest.param(["-O"], id="cold start")])
def test_a_rank_draws_the_numbers_of_its_seed(launch: Callable[..., LauncherProcess], flags: list[str]) -> None:
    code = "import random, numpy, torch; print(random.random(), numpy.random.rand(), torch.rand(1, dtype=float).item())"
    launcher = launch(["python", *flags, "-c", code], framework="pytorch")
    first, again, other = (launcher.run(KEEPSTEP_SEED=seed)[1].split() for seed in "112")
    assert first == again
    assert len({*first, *other}) == 6


def test_the_runs_of_a_shell_loop_draw_different_numbers(launch: Callable[..., LauncherProcess]) -> None:
    launcher = launch(["bash", "-c", f"for run in 1 2; do {sys.executable} -c 'import random; print(random.random())'; done"])
    assert len(set(launcher.run(KEEPSTEP_SEED="1")[1].split())) == 2
