"""Which programs need a new interpreter, and that each of them gets what it would get without KeepStep."""

import json  # noqa: F401, for LOADED
import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import pytest

from keepstep.launcher.command.program import parse_python
from keepstep.launcher.preload.cold_start import cold_start_reason
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.launcher.launcher_process import LauncherProcess

LOADED = {name: sys.modules[name] for name in ("os", "sys", "json", "posixpath")}
for name in ("torch", "numpy"):  # as if the launcher had loaded them; only their names matter
    LOADED[name] = ModuleType(name)
    LOADED[name].__spec__ = ModuleSpec(name, None, origin=f"/usr/lib/{name}/__init__.py")


def find_reason(folder: Path, command: list[str], files: dict[str, str], **environment: str) -> str | None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    program = parse_python(["python", *command])
    assert program is not None
    return cold_start_reason(program, LOADED, environment)


@pytest.mark.parametrize(
    ("command", "files", "reason"),
    [
        pytest.param(["x.py"], {"x.py": "import json, torch"}, None, id="no module is shadowed"),
        pytest.param(["x.py"], {"x.py": "", "json.py": ""}, "json.py has the same name", id="a module beside the script"),
        pytest.param(["x.py"], {"x.py": "", "json/__init__.py": ""}, "json/__init__.py has", id="a package beside the script"),
        pytest.param(["x.py"], {"x.py": "", "json/data.txt": ""}, None, id="a folder that is not a package"),
        pytest.param(["x.py"], {"x.py": "", "torch.py": ""}, "torch.py has the same name", id="a module named like the framework"),
        pytest.param(["sub/x.py"], {"sub/x.py": "", "json.py": ""}, None, id="a module above the script's folder"),
        pytest.param(["sub/x.py"], {"sub/x.py": "", "sub/json.py": ""}, "sub/json.py has", id="a module beside a script in a subfolder"),
        pytest.param(["-m", "sub.x"], {"sub/x.py": "", "json.py": ""}, "json.py has the same name", id="beside the package of -m"),
        pytest.param(["-m", "sub.x"], {"sub/x.py": "", "sub/json.py": ""}, None, id="in the package of -m"),
        pytest.param(["sub"], {"sub/__main__.py": "", "sub/json.py": ""}, "sub/json.py has", id="a folder that runs"),
        pytest.param(["-c", "import json"], {"json.py": ""}, "json.py has the same name", id="a module in the working directory of -c"),
        pytest.param(["x.py"], {"x.py": "", "os.py": "", "sys.py": ""}, None, id="modules that cannot be shadowed"),
        pytest.param(["-O", "x.py"], {"x.py": ""}, "passes -O to Python", id="an option"),
        pytest.param(["none.py"], {}, None, id="no script"),
    ],
)
def test_only_an_option_or_a_shadowed_module_needs_a_new_interpreter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: list[str], files: dict[str, str], reason: str | None
) -> None:
    monkeypatch.chdir(tmp_path)
    found = find_reason(tmp_path, command, files)
    assert found == reason if reason is None else reason in (found or "")


def test_a_shadowing_module_on_pythonpath_needs_a_new_interpreter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    files = {"x.py": "", "lib/json.py": ""}
    assert find_reason(tmp_path, ["x.py"], files) is None
    assert "lib/json.py has" in (find_reason(tmp_path, ["x.py"], files, PYTHONPATH="lib") or "")


SHADOWING_MODULES = {
    "json.py": "def dumps(x): return 'mine'\n",  # KeepStep needs the standard one to describe what the script raises
    "traceback.py": "raise RuntimeError('not this one')\n",
}


@pytest.mark.parametrize("command", [["python", "own.py"], ["python", "-m", "own"], ["python", "-O", "own.py"]])
def test_a_script_that_shadows_standard_modules_gets_its_own_and_its_error_is_reported(
    launch: Callable[..., LauncherProcess], command: list[str]
) -> None:
    launcher = launch(
        command,
        files=SHADOWING_MODULES | {"own.py": "import json, os\nprint(json.dumps(1), __name__)\nraise ValueError(os.environ['RANK'])\n"},
    )
    code, printed = launcher.run()
    assert (code, printed.splitlines()[0]) == (1, "mine __main__")
    error = launcher.error()
    assert error is not None
    assert (error.type, error.message, error.place) == ("ValueError", "0", "own.py:3 in <module>")
    assert printed.count('File "') == error.traceback.count('File "') == 1
    assert StatusPage.open(launcher.shm / "board-0").read().failed_at is not None


def test_modules_on_the_path_do_not_break_the_launcher(launch: Callable[..., LauncherProcess], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", "lib")
    files = {"own.py": "import selectors, sys\nprint(selectors.own, sys.path[1])", "lib/selectors.py": "own = 5"}
    launcher = launch(["python", "own.py"], files=files)
    assert launcher.run() == (0, f"5 {os.path.realpath(launcher.work)}/lib\n")
