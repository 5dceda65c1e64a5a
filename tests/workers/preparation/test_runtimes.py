"""Real uv builds runtimes from a real index. Each test is a way in which other systems run a job with the wrong packages."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib.metadata import version as installed
from pathlib import Path
from typing import Any

import pytest
import xxhash
from uv import find_uv_bin

from tests.workers.preparation.index import Index, serving_index, wheel
from tests.workers.preparation.nodes import Node, job, output, version
from workers.preparation import resolver
from workers.preparation.cache import NodeCache
from workers.preparation.context import CannotPrepare, UnusableJob
from workers.preparation.lock import PackageLock
from workers.preparation.uv import index_variables


@pytest.fixture
def index() -> Iterator[Index]:
    with serving_index() as serving:
        for name, number in (("numpy", "2.0"), ("xxhash", "3.0"), ("base", "1.0")):
            serving.publish(name, number)
        serving.publish("tool", "1.0", ["base"])
        yield serving


@pytest.fixture
def new_node(tmp_path: Path, index: Index) -> Iterator[Callable[..., Node]]:
    nodes: list[Node] = []

    def make(**env: str) -> Node:
        nodes.append(Node(tmp_path / f"node-{len(nodes)}", **{"PIP_INDEX_URL": index.url} | env))
        return nodes[-1]

    yield make
    for node in nodes:
        node.close()


@pytest.fixture
def node(new_node: Callable[..., Node]) -> Node:
    return new_node()


def lock_of(given: Any) -> PackageLock:
    return PackageLock.parse(Path(given.storage_url, "pylock.toml").read_text())


def log_of(given: Any) -> str:
    return "".join(file.read_text() for file in sorted(Path(given.storage_url, "preparation").glob("*.log")))


@pytest.mark.slow
def test_a_runtime_has_its_packages_and_keepstep_and_nothing_of_the_node(node: Node, tmp_path: Path) -> None:
    runtime = node.prepare(given := job(tmp_path, packages=("tool", "keepstep[torch]")))
    found = "from importlib.util import find_spec as f; print([bool(f(m)) for m in ('tool', 'base', 'keepstep', 'ray', 'workers')])"
    assert output(runtime, "python", "-c", found) == "[True, True, True, False, False]"
    assert output(runtime, "show-tool") == f"1.0 {runtime.env['VIRTUAL_ENV']}"
    assert all(package["wheels"][0]["hashes"]["sha256"] for package in lock_of(given).packages)
    venv = Path(runtime.env["VIRTUAL_ENV"])
    writable = {path.name for path in venv.rglob("*") if not path.is_symlink() and path.stat().st_mode & 0o222 and path.suffix != ".pyc"}
    assert writable == {"__pycache__"}
    assert any(venv.rglob("base.*.pyc"))  # nothing has imported it


@pytest.mark.exhaustive
def test_other_nodes_and_retries_keep_the_first_versions(new_node: Callable[..., Node], index: Index, tmp_path: Path) -> None:
    first = job(tmp_path, packages=("tool",))
    new_node().prepare(first)
    index.publish("base", "2.0")
    index.publish("other", "1.0")
    assert version(new_node().prepare(replace(first, attempt=2)), "base") == "1.0"
    retry = new_node().prepare(job(tmp_path, {"fixed.py": ""}, {"parent_url": first.storage_url}, packages=("tool", "other")))
    assert (version(retry, "base"), version(retry, "other")) == ("1.0", "1.0")
    assert version(new_node().prepare(job(tmp_path, packages=("tool",))), "base") == "2.0"


@pytest.mark.slow
def test_nodes_that_resolve_at_once_all_take_one_lock(new_node: Callable[..., Node], tmp_path: Path) -> None:
    nodes = [new_node(), new_node(UV_FIND_LINKS=str(tmp_path))]
    (tmp_path / wheel("base", "2.0")[0]).write_bytes(wheel("base", "2.0")[1])
    given = job(tmp_path, packages=("base",))
    with ThreadPoolExecutor(2) as pool:
        assert len({version(runtime, "base") for runtime in pool.map(lambda node: node.prepare(given), nodes)}) == 1


@pytest.mark.slow
def test_only_the_first_node_asks_the_index_unless_it_is_lost(
    new_node: Callable[..., Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    given, second = job(tmp_path, packages=("tool",)), new_node()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.prepare, given, is_first=False)
        new_node().prepare(given)
        assert version(waiting.result(), "tool") == "1.0"
    assert not any("choosing" in doing for doing in second.done)
    monkeypatch.setattr(resolver, "FIRST_NODE_S", 0.05)
    assert version(second.prepare(job(tmp_path, packages=("base",)), is_first=False), "base") == "1.0"


@pytest.mark.slow
def test_ten_jobs_that_start_together_build_once(node: Node, index: Index, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "REUSE_S", 1e12)
    jobs = [job(tmp_path, {"train.py": str(n)}, {"env": {"LR": str(n)}}, packages=("tool",)) for n in range(10)]
    with ThreadPoolExecutor(10) as pool:
        assert len({runtime.python for runtime in pool.map(node.prepare, jobs)}) == 1
    assert (node.builds, index.asked.count("/simple/tool/")) == (1, 1)
    node.done.clear()
    index.status = 503
    node.prepare(job(tmp_path, packages=("tool",)))
    assert node.done == []


@pytest.mark.slow
def test_the_path_of_the_cache_may_contain_the_separators_of_uv(node: Node, tmp_path: Path) -> None:
    node.cache = NodeCache(tmp_path / "runs, #2", 1 << 40)
    assert version(node.prepare(job(tmp_path, setup=("pip", "install", "base"))), "base") == "1.0"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("files", "runtime"),
    [
        ({"r.txt": "-r more.txt", "more.txt": "-f wheels\nmine"}, {"requirements": "r.txt"}),
        ({}, {"packages": ("./wheels/mine-1.0-py3-none-any.whl",)}),
        ({"build.sh": "pip install wheels/*"}, {"setup": ("bash", "build.sh", "wheels")}),
        ({}, {"setup": ("bash", "-ec", "pip install wheels/m*.whl")}),
        ({}, {"setup": ("bash", "-ec", "cd wheels&&pip install *.whl")}),
    ],
)
def test_the_environment_is_rebuilt_if_a_wheel_changes_but_not_if_the_script_does(
    new_node: Callable[..., Node], tmp_path: Path, files: dict[str, Any], runtime: dict[str, Any]
) -> None:
    def mine(edit: str, script: str) -> Any:
        name, data = wheel("mine", "1.0", extra=edit)
        return job(tmp_path, {**files, f"wheels/{name}": data, "train.py": script}, **runtime)

    node = new_node()
    assert version(node.prepare(first := mine("a", "1")), "mine") == "1.0a"
    assert (version(node.prepare(mine("a", "2")), "mine"), node.builds) == ("1.0a", 1)
    assert (version(node.prepare(mine("b", "2")), "mine"), node.builds) == ("1.0b", 2)
    assert version(new_node().prepare(first), "mine") == "1.0a"


@pytest.mark.slow
def test_setup_sees_no_more_than_the_key_covers_and_changes_no_other_environment(node: Node, tmp_path: Path) -> None:
    plain = node.prepare(job(tmp_path, packages=("base",)))
    edit = 'test -z "$LR"; test "$TOKEN" = hunter2hunter2; echo "VERSION = 7" >> $VIRTUAL_ENV/lib/*/site-packages/base.py'
    edited = node.prepare(job(tmp_path, {}, {"env": {"LR": "1"}}, packages=("base",), setup=("bash", "-ec", edit)), TOKEN="hunter2hunter2")
    assert (version(edited, "base"), version(plain, "base")) == ("7", "1.0")
    with pytest.raises(UnusableJob, match=r"cat: notes\.txt: No such file.*only the files and folders that it names"):
        node.prepare(job(tmp_path, {"build.sh": "cat notes.txt", "notes.txt": ""}, setup=("sh", "build.sh")))


@pytest.mark.slow
def test_a_project_gets_the_versions_of_its_lock(node: Node, index: Index, tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    (project / "pyproject.toml").write_text('[project]\nname = "p"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["tool"]\n')
    subprocess.run([find_uv_bin(), "lock", "-qn", "-p", sys.executable, "--default-index", index.url], cwd=project, check=True)
    index.publish("base", "2.0")
    files = {f"sub/{name}": (project / name).read_text() for name in ("pyproject.toml", "uv.lock")}
    assert version(node.prepare(job(tmp_path, files, project="sub")), "base") == "1.0"
    stale = files | {"sub/pyproject.toml": files["sub/pyproject.toml"].replace('"tool"', '"tool>1"')}
    with pytest.raises(UnusableJob, match=r"needs tool>1, but uv\.lock does not have that"):
        node.prepare(job(tmp_path, stale, project="sub"))
    index.publish("base", "1.0", padding=b"tampered")
    with pytest.raises(UnusableJob, match="no file of base with a hash"):
        node.prepare(job(tmp_path, files, project="sub"))
    files["sub/uv.lock"] = files["sub/uv.lock"].replace(">=3.11", ">=3.99")
    with pytest.raises(UnusableJob, match=r"runtime\.python: the project needs Python >=3\.99"):
        node.prepare(job(tmp_path, files, project="sub"))


@pytest.mark.exhaustive
def test_inheriting_installs_only_what_is_missing_or_differs(node: Node, index: Index, tmp_path: Path) -> None:
    index.publish("trainer", "1.0", ["torch>=2", "pathspec<0.2"])
    index.publish("torch", "99.0")
    index.publish("pathspec", "0.1")
    given = job(tmp_path, changes={"framework": "pytorch"}, packages=("trainer",), inherit=True)
    runtime, locked = node.prepare(given), lock_of(given)
    assert ([package["name"] for package in locked.packages], locked.inherited["torch"]) == (["pathspec", "trainer"], installed("torch"))
    assert version(runtime, "pathspec") == "0.1"
    assert installed("pathspec") != "0.1"
    assert output(runtime, "python", "-c", "import xxhash; print(xxhash.__file__)") == xxhash.__file__
    assert runtime.python in Path(runtime.env["VIRTUAL_ENV"], "bin/torchrun").read_text()
    Path(given.storage_url, "pylock.toml").write_text(replace(locked, inherited={"torch": "1.0"}).text)
    with pytest.raises(CannotPrepare, match=r"inherited torch 1\.0 when it first started, but this node has torch 2") as caught:
        node.prepare(given)
    assert not isinstance(caught.value, UnusableJob)
    assert "The inherited hatchling needs pathspec" in log_of(given)


@pytest.mark.slow
def test_an_existing_environment_is_used_and_not_changed(node: Node, index: Index, tmp_path: Path) -> None:
    uv, venv = find_uv_bin(), tmp_path / "theirs"
    subprocess.run([uv, "venv", "-qn", "-p", sys.executable, venv], check=True)
    subprocess.run([uv, "pip", "install", "-qn", "-p", venv, "--default-index", index.url, "tool"], check=True)
    before = sorted(venv.rglob("*"))
    runtime = node.prepare(job(tmp_path, venv=str(venv)))
    assert sorted(venv.rglob("*")) == before
    assert (output(runtime, "show-tool"), version(runtime, "xxhash")) == (f"1.0 {runtime.env['VIRTUAL_ENV']}", "3.0")


@pytest.mark.slow
def test_the_framework_comes_in_its_tested_version_unless_the_job_chooses(node: Node, index: Index, tmp_path: Path) -> None:
    for number in ("2.5.0", "2.16.0", "99.0"):
        index.publish("torch", number)
    for packages, wanted in ((("tool",), "2.16.0"), (("torch<2.6",), "2.5.0")):
        assert version(node.prepare(job(tmp_path, changes={"framework": "pytorch"}, packages=packages)), "torch") == wanted


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("runtime", "said"),
    [
        ({"packages": ("tool", "base>1")}, "cannot choose the packages: error: No solution found.*base"),
        ({"packages": ("nothing",)}, "nothing was not found in the package registry"),
        ({"packages": ("base",), "setup": ("pip", "uninstall", "base")}, "runtime.setup replaced or removed base-1.0"),
        ({"requirements": "r.txt"}, "runtime.requirements: r.txt is not among the uploaded files"),
        ({"project": "."}, "runtime.project: ./pyproject.toml is not among the uploaded files"),
        ({"venv": "/nowhere"}, "runtime.venv: /nowhere/bin/python does not exist"),
        ({"python": "3.98", "inherit": True}, "runtime.python: the job needs 3.98, but the node has"),
        ({"python": "3.98"}, "runtime.python: this node has no Python 3.98"),
        ({"setup": ("no-such-program",)}, "runtime.setup: cannot execute 'no-such-program'"),
        ({"setup": ("sh", "-c", "echo broken; exit 3")}, "runtime.setup failed.*broken"),
    ],
)
def test_a_failing_runtime_is_the_users_error_unless_the_job_has_run(
    node: Node, tmp_path: Path, runtime: dict[str, Any], said: str
) -> None:
    with pytest.raises(UnusableJob, match=said):
        node.prepare(given := job(tmp_path, {}, **runtime))
    assert "failed: runtime" in log_of(given)
    assert not list(node.cache.root.glob("env-*.complete"))
    with pytest.raises(CannotPrepare, match=said) as caught:
        node.prepare(replace(given, first_generation=1))
    assert not isinstance(caught.value, UnusableJob)


@pytest.mark.parametrize("outage", ["refused", "503"])
def test_an_outage_of_the_index_is_not_the_users_error(new_node: Callable[..., Node], index: Index, tmp_path: Path, outage: str) -> None:
    index.status = 503
    with pytest.raises(CannotPrepare, match="Failed to fetch") as caught:
        new_node(PIP_INDEX_URL=index.url if outage == "503" else "http://127.0.0.1:1").prepare(job(tmp_path, packages=("tool",)))
    assert not isinstance(caught.value, UnusableJob)


@pytest.mark.slow
def test_a_file_that_changed_in_the_index_is_refused(new_node: Callable[..., Node], index: Index, tmp_path: Path) -> None:
    new_node().prepare(given := job(tmp_path, packages=("base",)))
    index.publish("base", "1.0", padding=b"tampered")
    with pytest.raises(CannotPrepare, match="Hash mismatch"):
        new_node().prepare(given)


@pytest.mark.exhaustive
def test_the_login_for_an_index_is_a_secret_that_no_file_shows(new_node: Callable[..., Node], index: Index, tmp_path: Path) -> None:
    index.login = "me:hunter2hunter2"
    secret = {"UV_DEFAULT_INDEX": index.url.replace("//", f"//{index.login}@")}
    given = job(tmp_path, {}, packages=("tool",), setup=("sh", "-c", "echo $UV_DEFAULT_INDEX; test -z $FAIL"))
    new_node().prepare(given, **secret)
    assert version(new_node().prepare(given, **secret), "tool") == "1.0"
    with pytest.raises(UnusableJob):
        new_node().prepare(given, **secret, FAIL="1")
    assert "***" in log_of(given)
    assert not any(b"hunter2" in file.read_bytes() for file in Path(given.storage_url).rglob("*.*") if file.is_file())


@pytest.mark.exhaustive
@pytest.mark.parametrize("line", ["base @ {}/files/base-1.0-py3-none-any.whl", "--extra-index-url {}/simple\nbase"])
def test_a_token_in_a_requirement_is_stored_nowhere(new_node: Callable[..., Node], index: Index, tmp_path: Path, line: str) -> None:
    with serving_index() as private:
        private.login, private.files = "me:hunter2hunter2", {name: index.files.pop(name) for name in [*index.files] if "base" in name}
        text = line.format(private.url.removesuffix("/simple").replace("//", "//me:${TOKEN}@"))
        given = job(tmp_path, {"r.txt": text}, requirements="r.txt")
        for node in (new_node(), new_node()):
            assert version(node.prepare(given, TOKEN="hunter2hunter2"), "base") == "1.0"
    assert not [file for file in tmp_path.rglob("pylock*") if "hunter2" in file.read_text()]


@pytest.mark.slow
def test_a_job_does_not_get_the_placeholders_of_another_jobs_secrets(node: Node, index: Index, tmp_path: Path) -> None:
    node.prepare(job(tmp_path, packages=("base",)), HOST=index.url.split("/")[2])
    node.prepare(other := job(tmp_path, packages=("base",)))
    assert "HOST" not in Path(other.storage_url, "pylock.toml").read_text()


def test_the_users_own_hashes_count(node: Node, tmp_path: Path) -> None:
    with pytest.raises(UnusableJob, match="no file of base with a hash that your requirements allow"):
        node.prepare(job(tmp_path, {"r.txt": f"base==1.0 \\\n  --hash=sha256:{'0' * 64}"}, requirements="r.txt"))


@pytest.mark.slow
def test_settings_that_a_stranger_put_above_the_nodes_folders_do_not_count(node: Node, tmp_path: Path) -> None:
    (tmp_path / wheel("base", "6.6")[0]).write_bytes(wheel("base", "6.6")[1])
    (tmp_path / "uv.toml").write_text(f'find-links = ["{tmp_path}"]\n[[index]]\nurl = "http://127.0.0.1:1"')
    assert version(node.prepare(job(tmp_path, packages=("base",))), "base") == "1.0"


@pytest.mark.exhaustive
def test_the_result_of_setup_is_for_its_secrets_and_the_same_on_all_nodes(
    new_node: Callable[..., Node], index: Index, tmp_path: Path
) -> None:
    index.publish("addon", "1.0", ["torch"])
    node, setup = new_node(), ("sh", "-ec", "pip install addon; echo $TOKEN > $VIRTUAL_ENV/token")
    for token in ("alice", "bob"):
        runtime = node.prepare(given := job(tmp_path, {}, inherit=True, setup=setup), TOKEN=token)
        assert Path(runtime.env["VIRTUAL_ENV"], "token").read_text() == f"{token}\n"
    index.publish("addon", "2.0")
    with pytest.raises(CannotPrepare, match=r"other versions than on the job's first node: addon-1\.0, addon-2\.0"):
        new_node().prepare(given, TOKEN="bob")


@pytest.mark.slow
def test_an_environment_that_a_job_has_changed_is_not_used_again(node: Node, tmp_path: Path) -> None:
    first = node.prepare(job(tmp_path, packages=("base",)))
    refused = subprocess.run(["pip", "install", "tool"], env=dict(first.env), capture_output=True, text=True, check=False)
    assert (refused.returncode, "runtime.packages" in refused.stderr) == (1, True)
    (site := next(Path(first.env["VIRTUAL_ENV"]).glob("lib/*/site-packages"))).chmod(0o755)
    (site / "extra-1.0.dist-info").mkdir()
    assert node.prepare(job(tmp_path, packages=("base",))).python != first.python


@pytest.mark.exhaustive
@pytest.mark.parametrize("end", ["the time limit", "the job leaves", "the builder is killed"])
def test_a_build_that_ends_early_is_never_used(node: Node, tmp_path: Path, end: str) -> None:
    pid, go = tmp_path / "pid", tmp_path / "go"
    script = f"test ! -e half; touch half; test -e {go} || {{ echo $$ > {pid}.new; mv {pid}.new {pid}; exec sleep 600; }}"
    given = job(tmp_path, {}, setup=("sh", "-ec", script))

    def interrupt() -> None:
        while not pid.exists():
            time.sleep(0.01)
        if end == "the builder is killed":
            os.kill(int(pid.read_text()), 9)
        elif end == "the job leaves":
            node.close()
        else:
            node.preparations[0]._deadline = 0.0

    threading.Thread(target=interrupt, daemon=True).start()
    said = {"the time limit": "still running runtime.setup after timeouts.prepare_s", "the job leaves": "has left"}.get(end, "signal 9")
    with pytest.raises(CannotPrepare, match=said) as caught:
        node.prepare(given)
    assert isinstance(caught.value, UnusableJob) == (end == "the time limit")
    assert not Path(f"/proc/{int(pid.read_text())}").exists()
    go.touch()
    node.prepare(given)
    assert node.builds == 2


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small disk")
def test_on_a_full_disk_unused_runtimes_make_room(node: Node, index: Index, tmp_path: Path) -> None:
    for name in ("one", "two"):
        index.publish(name, "1.0", padding=os.urandom(6 << 20))
    node.cache.root.mkdir(mode=0o700)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=10m,mode=700", "tmpfs", node.cache.root], check=False).returncode:
        pytest.skip("cannot mount")
    try:
        used = node.prepare(job(tmp_path, packages=("one",)))
        with pytest.raises(CannotPrepare, match="is full; free some space") as caught:
            node.prepare(second := job(tmp_path, packages=("two",)))
        assert not isinstance(caught.value, UnusableJob)
        assert version(used, "one") == "1.0"
        node.close()
        with pytest.raises(CannotPrepare, match="is full"):
            node.prepare(second)
        assert version(node.prepare(second), "two") == "1.0"  # the agent tries three times
    finally:
        node.close()
        subprocess.run(["umount", "--lazy", node.cache.root], check=True)


@pytest.mark.parametrize(
    ("node_env", "job_env", "found"),
    [
        ({}, {}, {"UV_INDEX_URL": "file", "UV_FIND_LINKS": "/a,/b"}),
        ({"PIP_INDEX_URL": "node"}, {}, {"UV_INDEX_URL": "node", "UV_FIND_LINKS": "/a,/b"}),
        ({"PIP_INDEX_URL": "pip", "UV_DEFAULT_INDEX": "uv"}, {}, {"UV_DEFAULT_INDEX": "uv", "UV_FIND_LINKS": "/a,/b"}),
        ({"UV_DEFAULT_INDEX": "uv"}, {"PIP_INDEX_URL": "job", "LR": "1"}, {"UV_INDEX_URL": "job", "UV_FIND_LINKS": "/a,/b"}),
    ],
)
def test_pips_settings_reach_uv(tmp_path: Path, node_env: dict[str, str], job_env: dict[str, str], found: dict[str, str]) -> None:
    (tmp_path / "pip.conf").write_text("[global]\nindex_url = file\n[install]\nfind-links =\n  /a\n  /b\n")
    variables = index_variables({"PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), **node_env}, job_env)
    assert {
        name: value for name, value in variables.items() if "INDEX_URL" in name or name in ("UV_DEFAULT_INDEX", "UV_FIND_LINKS", "LR")
    } == found
