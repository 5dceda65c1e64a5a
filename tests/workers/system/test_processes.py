"""Processes of a group are found and ended by their mark, with orphans and daemons; strangers are never touched."""

import contextlib
import os
import re
import signal
import stat
import subprocess
import sys
import threading
import time
import tracemalloc
import uuid
from base64 import b32encode
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keepstep.system.process_tree import read_process_state
from tests.users import AS_NOBODY, NOBODY, needs_root
from workers.system import processes
from workers.system.processes import (
    MARK,
    clean_up_group,
    end_group,
    leftover_groups,
    list_group_processes,
    make_folders,
    node_mark,
    remove_folders,
)
from workers.system.unix_users import list_user_folders

StartProcess = Callable[[str | None], int]
SLEEP_SECONDS = "600"
# PR_SET_MM_MAP of prctl(2) needs no privilege.
HUGE_ENVIRONMENT = """
import ctypes, mmap, struct, sys
area = mmap.mmap(-1, 64 << 20, mmap.MAP_PRIVATE)
start = ctypes.addressof(ctypes.c_char.from_buffer(area))
layout = struct.pack("12QIi", start, start + 1, *[start] * 8, start + len(area), 0, 0, -1)
print(ctypes.CDLL(None).prctl(35, 14, layout, len(layout), 0), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def job_id() -> str:
    """A name that nothing else on this machine carries."""
    return "job-" + b32encode(uuid.uuid4().bytes).decode().lower()[:12]


@pytest.fixture
def start_process() -> Iterator[StartProcess]:
    """Starts a process that does nothing, with the mark of a node of a group or without; returns its pid."""
    started: list[subprocess.Popen[bytes]] = []

    def one(mark: str | None) -> int:
        started.append(subprocess.Popen(["sleep", SLEEP_SECONDS], env={MARK: mark} if mark else {}))
        return wait_until_asleep(started[-1].pid)

    yield one
    for process in started:
        process.kill()
        process.wait()


def wait_until_asleep(pid: int) -> int:
    """Waits until the process has become its ``sleep``: in the middle of an exec it shows no environment."""
    while not (Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"sleep\0") and read_process_state(pid) == "S"):
        time.sleep(0.001)
    return pid


def reap(*pids: int) -> dict[int, int]:
    """By which signal each of our children ended."""
    return {pid: os.WTERMSIG(os.waitpid(pid, 0)[1]) for pid in pids}


def test_a_process_that_survives_sigkill_is_reported(job_id: str, start_process: StartProcess) -> None:
    """Otherwise its job would start again beside it."""
    pid = start_process(f"{job_id}.1.0")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(processes.os, "kill", lambda *_: None)
        left = end_group(f"{job_id}.1", wait_s=0.02)
    assert left == [pid]


def test_a_prefix_of_the_name_is_another_group(job_id: str, start_process: StartProcess) -> None:
    tenth, first = start_process(f"{job_id}.10.0"), start_process(f"{job_id}.1.0")
    eleventh_node = start_process(f"{job_id}.1.10")
    assert sorted(list_group_processes(f"{job_id}.1")) == sorted([first, eleventh_node])
    assert list_group_processes(f"{job_id}.10") == [tenth]
    assert list_group_processes(f"{job_id}.1.1") == []
    assert list_group_processes(job_id[:-1]) == []


def test_strangers_are_not_touched(job_id: str, start_process: StartProcess) -> None:
    stranger, other, ours = start_process(None), start_process(f"{job_id}.2.0"), start_process(f"{job_id}.1.0")
    assert end_group(f"{job_id}.1") == []
    assert reap(ours) == {ours: signal.SIGKILL}
    assert [read_process_state(stranger), read_process_state(other)] == ["S", "S"]


def test_the_mark_must_be_the_variable(job_id: str) -> None:
    """Neither an argument nor another variable is a mark."""
    text = f"{MARK}={job_id}.1.0"
    process = subprocess.Popen(
        ["sh", "-c", f"exec sleep {SLEEP_SECONDS}", text], env={"NOTE": text, f"X{MARK}": f"{job_id}.1.0", "PATH": os.environ["PATH"]}
    )
    try:
        wait_until_asleep(process.pid)
        assert list_group_processes(f"{job_id}.1") == []
    finally:
        process.kill()
        process.wait()


def test_a_process_that_ended_and_was_not_collected_does_not_count(job_id: str, start_process: StartProcess) -> None:
    pid = start_process(f"{job_id}.1.0")
    os.kill(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert read_process_state(pid) == "Z"
    assert list_group_processes(f"{job_id}.1") == []


@pytest.fixture
def roots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """Of shared memory and of temporary files."""
    roots = tmp_path / "shm", tmp_path / "tmp"
    monkeypatch.setattr(processes, "SHM", roots[0])
    monkeypatch.setattr(processes, "TMP", roots[1])
    return roots


def test_folders_are_removed_for_one_node_or_for_a_whole_group(roots: tuple[Path, Path], job_id: str) -> None:
    for root in roots:
        for name in ("1.0", "1.1", "1.10", "10.0", "2.0"):
            (root / f"{job_id}.{name}").mkdir(parents=True)
            (root / f"{job_id}.{name}" / "board-0").write_text("")
    remove_folders(f"{job_id}.1.1")
    for root in roots:
        assert sorted(p.name for p in root.iterdir()) == [f"{job_id}.{name}" for name in ("1.0", "1.10", "10.0", "2.0")]
    remove_folders(f"{job_id}.1")
    for root in roots:
        assert sorted(p.name for p in root.iterdir()) == [f"{job_id}.{name}" for name in ("10.0", "2.0")]


def test_temporary_files_have_room_for_the_sockets_of_ray(job_id: str) -> None:
    """A path of at most 107 bytes; the embedded cluster has a root of its own, see orchestrator.cluster.processes.embedded_cluster."""
    place = node_mark(f"{job_id}.1", 0, "ks-0123abcd")
    ray = "/ray/session_2026-12-31_23-59-59_123456_4194304/sockets/plasma_store"
    folder = processes.temporary_folder(place)
    processes.make_folders(place)
    processes.make_folders(place)
    for root in ("/tmp/ks-0123456789abcdef", f"/tmp/keepstep-{2**32 - 2}"):
        assert len(f"{root}/{folder.name}{ray}") <= 107
    (folder / "left").write_text("")
    remove_folders(f"{job_id}.1.0")
    assert not folder.exists()
    assert not (processes.TMP / place).is_symlink()


def test_what_scripts_leave_in_shared_memory_goes_with_the_last_process_of_the_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, job_id: str, start_process: StartProcess
) -> None:
    monkeypatch.setattr(processes, "SHARED", tmp_path / "shared")
    data = tmp_path / "data"
    for folder in (data, processes.SHARED, processes.SHARED / f"{job_id}-cache"):
        folder.mkdir()
    (data / "kept").write_text("")
    (processes.SHARED / f"{job_id}-cache" / "tokens").write_text("")
    (processes.SHARED / f"sem.{job_id}").write_text("")
    (processes.SHARED / f"{job_id}-data").symlink_to(data)
    (processes.SHARED / "job-other").write_text("")
    other_node = start_process(f"{job_id}.1.1")
    remove_folders(f"{job_id}.1.0")
    assert len(list(processes.SHARED.iterdir())) == 4
    os.kill(other_node, signal.SIGKILL)
    reap(other_node)
    remove_folders(f"{job_id}.1.1")
    remove_folders("job")  # no id of a job: its name would match the files of others
    assert [path.name for path in processes.SHARED.iterdir()] == ["job-other"]
    assert (data / "kept").exists()


def test_leftovers_of_an_owner_are_found_and_swept_and_those_of_others_stay(roots: tuple[Path, Path], start_process: StartProcess) -> None:
    letters = [uuid.uuid4().hex.translate(str.maketrans("0189", "wxyz"))[:12] for _ in range(4)]
    in_memory, in_files, in_processes, strangers = (f"job-{name}" for name in letters)
    (roots[0] / node_mark(f"{in_memory}.1", 0, "us")).mkdir(parents=True)
    (roots[1] / node_mark(f"{in_files}.2", 1, "us")).mkdir(parents=True)
    (roots[1] / node_mark(f"{strangers}.1", 0, "them")).mkdir()
    (roots[0] / "something else").mkdir()
    ours, theirs = start_process(node_mark(f"{in_processes}.1", 0, "us")), start_process(node_mark(f"{strangers}.2", 0, "them"))
    found = leftover_groups("us")
    assert found == {f"{in_memory}.1", f"{in_files}.2", f"{in_processes}.1"}
    for key in found:
        assert clean_up_group(key) == []
    assert reap(ours) == {ours: signal.SIGKILL}
    assert leftover_groups("us") == set()
    assert leftover_groups("them") == {f"{strangers}.1", f"{strangers}.2"}
    assert read_process_state(theirs) == "S"


@needs_root
def test_another_user_cannot_invent_leftovers(roots: tuple[Path, Path], job_id: str) -> None:
    mark = node_mark(f"{job_id}.7", 0, job_id)
    theirs = Path(f"{roots[0]}.users/{NOBODY}")
    (theirs / mark).mkdir(parents=True)
    os.chown(theirs, NOBODY, NOBODY)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={MARK: mark}, cwd="/", **AS_NOBODY) as forger:
        while not list_group_processes(job_id):
            time.sleep(0.001)
        assert leftover_groups(job_id) == set()
        processes.record_group(mark)
        assert leftover_groups(job_id) == {f"{job_id}.7"}
        clean_up_group(f"{job_id}.7")
        assert forger.wait() == -signal.SIGKILL
    assert leftover_groups(job_id) == set()


@pytest.mark.usefixtures("roots")
@pytest.mark.parametrize("attempt", ["07", "\N{ARABIC-INDIC DIGIT SEVEN}", "7" * 5000], ids=["padded", "not ASCII", "too long for int"])
def test_a_mark_that_the_server_could_never_remove_is_no_leftover(job_id: str, start_process: StartProcess, attempt: str) -> None:
    start_process(node_mark(f"{job_id}.{attempt}", 0, job_id))
    assert leftover_groups(job_id) == set()


def test_the_folders_of_groups_are_closed_and_stay(roots: tuple[Path, Path], job_id: str) -> None:
    """Another user could take a name that is free."""
    roots[0].mkdir(mode=0o755)
    make_folders(f"{job_id}.1.0")
    remove_folders(f"{job_id}.1")
    remove_folders(f"{job_id}.1")
    assert [(stat.S_IMODE(root.stat().st_mode), list(root.iterdir())) for root in roots] == [(0o700, [])] * 2


@needs_root
@pytest.mark.parametrize("taken", [0, 1], ids=["shared memory", "temporary files"])
def test_a_folder_of_another_user_is_refused_and_left_alone(roots: tuple[Path, Path], job_id: str, taken: int) -> None:
    theirs = roots[taken] / f"{job_id}.1.0@us"
    theirs.mkdir(parents=True)
    os.chown(roots[taken], NOBODY, NOBODY)
    remedy = re.escape(f"run `sudo rm -r {roots[taken]}`")
    with pytest.raises(PermissionError, match=f"belongs to user nobody, so KeepStep cannot keep private files there; {remedy}"):
        make_folders(f"{job_id}.2.0@us")
    assert f"{job_id}.1" not in leftover_groups("us")
    remove_folders(f"{job_id}.1")
    assert theirs.exists()


def test_a_link_is_refused_and_not_followed(roots: tuple[Path, Path], job_id: str, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    (elsewhere / f"{job_id}.1.0").mkdir(parents=True)
    for root in roots:
        root.symlink_to(elsewhere)
    with pytest.raises(PermissionError, match="is not a folder"):
        make_folders(f"{job_id}.1.0")
    remove_folders(f"{job_id}.1")
    assert (elsewhere / f"{job_id}.1.0").exists()


def test_a_folder_goes_though_files_are_made_in_it_meanwhile(job_id: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As by a thread of the agent that writes when the end comes."""
    monkeypatch.setattr(processes, "SHM", tmp_path / "shm")
    monkeypatch.setattr(processes, "TMP", tmp_path / "tmp")
    folder = tmp_path / "shm" / f"{job_id}.1.0"
    folder.mkdir(parents=True)

    def write() -> None:
        deadline = time.monotonic() + 0.3
        while time.monotonic() < deadline:
            with contextlib.suppress(FileNotFoundError):
                (folder / str(time.monotonic_ns())).touch()

    thread = threading.Thread(target=write)
    thread.start()
    remove_folders(f"{job_id}.1")
    thread.join()
    assert not folder.exists()


@needs_root
def test_what_another_user_has_in_shared_memory_under_the_name_of_a_job_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, job_id: str
) -> None:
    monkeypatch.setattr(processes, "SHARED", tmp_path)
    for name in (f"{job_id}-file", f"{job_id}-folder/file"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    for name in (f"{job_id}-file", f"{job_id}-folder"):
        os.chown(tmp_path / name, NOBODY, NOBODY)
    remove_folders(f"{job_id}.1")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["file", f"{job_id}-file", f"{job_id}-folder"]


@needs_root
def test_no_name_in_a_users_folder_makes_a_sweep_fail(roots: tuple[Path, Path], job_id: str) -> None:
    """The job, of any project, could then neither end nor start again."""
    theirs = Path(f"{roots[0]}.users/{NOBODY}")
    (theirs / os.fsdecode(job_id.encode() + b".1.\xff")).mkdir(parents=True)
    os.chown(theirs, NOBODY, NOBODY)
    assert clean_up_group(f"{job_id}.1") == []


@needs_root
def test_a_user_cannot_invent_folders_that_root_cleans(tmp_path: Path) -> None:
    (theirs := tmp_path / "shm.users" / str(NOBODY)).mkdir(parents=True)
    assert list_user_folders(tmp_path / "shm") == {theirs: NOBODY}
    os.chown(theirs.parent, NOBODY, NOBODY)
    assert list_user_folders(tmp_path / "shm") == {}


@pytest.mark.slow
def test_a_process_cannot_choose_the_memory_that_a_search_takes(job_id: str) -> None:
    with subprocess.Popen([sys.executable, "-c", HUGE_ENVIRONMENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as hostile:
        assert hostile.stdout is not None
        if int(hostile.stdout.readline()):
            pytest.skip("this kernel lets no process move its environment")
        tracemalloc.start()
        try:
            list_group_processes(job_id)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 32 << 20


@needs_root
def test_root_in_a_container_ends_the_processes_of_other_users(job_id: str) -> None:
    with subprocess.Popen(["cat"], env={MARK: f"{job_id}.1.0@here"}, stdin=subprocess.PIPE, **AS_NOBODY) as orphan:
        code = f"from workers.system.processes import end_group; end_group('{job_id}.1')"
        subprocess.run(["setpriv", "--bounding-set=-all,+dac_override,+kill,+setuid,+setgid", sys.executable, "-c", code], check=True)
    assert orphan.returncode == -signal.SIGKILL
