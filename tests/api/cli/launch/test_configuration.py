"""A run has changed if its code or configuration has, and for no other reason."""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from api.cli.launch.configuration import INPUTS, list_changes, remember_configuration
from keepstep.client.run_folders import JobRecord, RunFolder
from keepstep.common.script_inputs import MAX_FOLDER_ENTRIES, MAX_HASHED_BYTES, MAX_OPENED_FILES, OPENED, InputLog, hash_folder
from keepstep.frameworks.site.sitecustomize import FOLDER
from tests.workers.local_ranks import ranked

RUN = RunFolder(Path(".keepstep/train"))
LOG = RUN.path / INPUTS / "1.jsonl"
KILL = "; os.kill(os.getpid(), 9)"


class Project:
    """The current folder, in which a new interpreter runs as rank 0."""

    def __init__(self) -> None:
        self.command = ["python", "train.py"]
        self._launches = 0

    def prepare(self, is_new: bool = True, **variables: str) -> dict[str, str]:
        self._launches += 1
        return remember_configuration(RUN, f"{self._launches}.jsonl", self.command, variables, is_new)

    def record(self, state: str, job_id: str = "job-1") -> None:
        job = {"id": job_id, "created_at": job_id, "state": state}
        RUN.write_record(JobRecord(job, state == "SUCCEEDED", "", 0, inputs=f"{self._launches}.jsonl"))

    def launch(self, script: str = "", *arguments: str, is_new: bool = True, rank: int = 0, **variables: str) -> None:
        Path("train.py").write_text(f"import os, sys, pathlib\n{script}")
        self.command += arguments
        added = self.prepare(is_new, **variables)
        path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
        code = subprocess.call(self.command, env={"PYTHONPATH": FOLDER, "KEEPSTEP_RANK": str(rank), "PATH": path} | variables | added)
        assert code == (-9 if KILL in script else 0)
        self.record("RUNNING" if code else "SUCCEEDED")

    def changes(self, **variables: str) -> list[str]:
        return list_changes(RUN, self.command, variables)


def edit(name: str, text: str = "# edited", after_s: float = 1) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)
    os.utime(name, (time.time() + after_s,) * 2)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    for name in ("model.py", "unused.py", "a.yaml", "data.bin"):
        Path(name).write_text("# first")
    return Project()


def test_a_run_that_never_started_has_no_changes(project: Project) -> None:
    assert project.changes() == []


def test_other_arguments_are_a_change(project: Project) -> None:
    project.launch("", "--lr", "1")
    assert list_changes(RUN, ["python", "train.py", "--lr 1"], {}) == ["the arguments"]


def test_the_script_and_its_imported_modules_count_even_after_a_kill(project: Project) -> None:
    project.launch(f"__import__('mod' + 'el'); import csv, packaging{KILL}")
    for name in ("train.py", "model.py", "unused.py"):
        edit(name)
    assert project.changes() == ["model.py", "train.py"]
    assert "csv" not in LOG.read_text()


@pytest.mark.parametrize("word", ["a.yaml", "--config=a.yaml", "key=b.yaml,a.yaml", "@a.yaml"])
def test_a_named_file_counts_even_if_it_was_edited_during_the_run(project: Project, word: str) -> None:
    project.command.append(word)
    project.prepare()
    edit("a.yaml", after_s=0)
    project.record("RUNNING")
    assert project.changes() == ["a.yaml"]


@pytest.mark.parametrize("after_s", [1, -3600], ids=["edited", "moved here"])
def test_other_data_is_a_change(project: Project, after_s: float) -> None:
    project.launch("open('data.bin').read()", "data.bin")
    edit("data.bin", after_s=after_s)
    assert project.changes() == ["data.bin"]


def test_a_large_file_counts_by_its_size_and_time(project: Project) -> None:
    os.truncate("data.bin", MAX_HASHED_BYTES + 1)
    project.launch("", "data.bin")
    assert project.changes() == []
    os.utime("data.bin", (time.time() + 5,) * 2)
    assert project.changes() == ["data.bin"]


def test_a_touch_a_folder_and_a_removed_module_are_no_change(project: Project) -> None:
    project.launch("import model, unused", "a.yaml", "data.bin", ".")
    for name in ("model.py", "a.yaml", "data.bin"):
        edit(name, "# first")
    Path("unused.py").unlink()
    assert project.changes() == []


def test_a_copy_of_the_folder_is_compared_by_its_own_files(project: Project, tmp_path: Path) -> None:
    project.launch("import model")
    subprocess.run(["cp", "-r", ".", tmp_path / "copy"], check=True)
    os.chdir(tmp_path / "copy")
    edit("model.py")
    assert project.changes() == ["model.py"]


NATIVE_WRITE = "os.write(os.open(sys.argv[1], os.O_WRONLY), b'new')"


@pytest.mark.parametrize(
    ("name", "script"),
    [
        ("a.yaml", f"open(sys.argv[1]).read(); print('new', file=open(sys.argv[1], mode='a'), flush=True){KILL}"),
        ("a.yaml", f"pathlib.Path(sys.argv[1]).write_text('new'){KILL}"),
        ("a.yaml", f"pathlib.Path('draft').write_text('new'); os.replace('draft', sys.argv[1]){KILL}"),
        ("data.bin", f"open(sys.argv[1]).read(); {NATIVE_WRITE}{KILL}"),
        ("new.json", "os.system('echo new > new.json')"),
    ],
    ids=["appended", "overwritten", "replaced", "by native code", "created"],
)
def test_a_named_file_that_the_run_writes_is_no_change(project: Project, name: str, script: str) -> None:
    project.launch(script, name)
    assert project.changes() == []


def test_an_output_stays_one_after_the_run(project: Project) -> None:
    project.launch(NATIVE_WRITE, "data.bin")
    edit("data.bin")
    assert project.changes() == []


def create(*names: str) -> None:
    for name in names:
        edit(name, "# first", after_s=-5)


@pytest.mark.parametrize("name", ["conf/db/a.yaml", "data.pt", "words.txt"])
@pytest.mark.parametrize("read", ["open({!r})", "pathlib.Path({!r}).read_bytes()", "os.chdir('..'); open('work/' + {!r}, 'r+b')"])
def test_a_file_that_the_script_opens_counts_even_after_a_kill(project: Project, name: str, read: str) -> None:
    create(name)
    project.launch(read.format(name) + KILL)
    assert project.changes() == []
    edit(name, "# other", after_s=60)
    edit("a.yaml")
    assert project.changes() == [name]


@pytest.mark.parametrize("name", ["a.yaml", "config.json"])
def test_an_opened_configuration_counts_even_if_it_was_edited_during_the_run(project: Project, name: str) -> None:
    create(name)
    project.launch(f"open('{name}'); os.system('echo new > {name}')")
    assert project.changes() == [name]


def test_a_touch_is_no_change_of_a_text_that_is_opened_or_in_a_folder(project: Project) -> None:
    create("m/config.json")
    project.launch("open('a.yaml')", "m")
    for name in ("a.yaml", "m/config.json"):
        edit(name, "# first")
    assert project.changes() == []


@pytest.mark.parametrize("name", [".env", ".git/HEAD", "my_cache/a.json", "slurm-1.out", "hf_token.txt", "../scratch/a.yaml"])
def test_an_opened_cache_log_secret_or_temporary_file_is_no_change(project: Project, name: str, tmp_path: Path) -> None:
    create(name)
    project.launch(f"open('{name}'); open('/proc/uptime'); open(os.__file__)", TMPDIR=str(tmp_path / "scratch"))
    assert InputLog(LOG).select(OPENED) == {}


@pytest.mark.parametrize(
    ("name", "script"),
    [
        ("own.yaml", f"open('own.yaml'); open('own.yaml', 'w'){KILL}"),
        ("own.yaml", f"os.system('sleep 0.02; echo new > own.yaml'); open('own.yaml'){KILL}"),
        ("own.json", f"open('own.json'); os.system('echo new > own.json'){KILL}"),
        ("last.pt", f"open('last.pt'); os.system('echo new > last.pt'){KILL}"),
    ],
)
def test_an_opened_file_that_the_run_writes_is_no_change_in_later_launches(project: Project, name: str, script: str) -> None:
    create(name)
    project.launch(script)
    assert project.changes() == []
    project.launch(f"open('{name}')", is_new=False)
    edit(name)
    assert project.changes() == []


def test_a_pipe_keeps_its_content(project: Project) -> None:
    os.mkfifo("pipe.txt")
    project.launch("os.system('echo all > pipe.txt &'); assert open('pipe.txt').read() == 'all\\n'")


def test_all_workers_of_a_loader_share_one_limit(project: Project) -> None:
    create(*(f"{number}.jpg" for number in range(1800)))
    script = """
for epoch in range(3):
    if not os.fork():
        for number in range(epoch, 1800, 3):
            open(f'{number}.jpg').close()
        os._exit(0)
    os.wait()
"""
    project.launch(script)
    assert len(InputLog(LOG).select(OPENED)) == MAX_OPENED_FILES


@pytest.mark.parametrize("words", ["m", "--model_dir m/", "--out=x --data=none,m", "data.root=m"])
def test_changed_and_removed_files_in_a_named_folder_count(project: Project, words: str) -> None:
    create("m/a.safetensors", "m/same.bin", "m/deep/b.arrow")
    project.launch("open('m/cache-1.arrow', 'w'); open('m/same.bin')", *words.split())
    edit("m/new.bin", after_s=0)
    assert project.changes() == []
    project.record("SUCCEEDED")
    edit("m/a.safetensors", "# other")
    os.remove("m/deep/b.arrow")
    assert project.changes() == ["m/a.safetensors", "m/deep/b.arrow"]


def test_a_folder_that_a_shell_script_names_counts_from_each_resume(project: Project) -> None:
    create("m/a.bin")
    Path("run.sh").write_text("python train.py --data m")
    project.command = ["bash", "run.sh"]
    project.launch()
    edit("m/a.bin")
    assert project.changes() == ["m/a.bin"]
    project.launch(is_new=False)
    assert project.changes() == []


@pytest.mark.parametrize(
    ("words", "script"),
    [
        ("runs", f"open('runs/own.json', 'w'){KILL}"),
        ("runs", f"os.mkdir('runs/own'){KILL}"),
        ("runs", f"os.system('echo new > runs/last.pt'){KILL}"),
        ("runs", f"os.remove('runs/last.pt'){KILL}"),
        ("--output_dir runs", ""),
        ("runs=1", ""),
        (". ..", ""),
    ],
)
def test_a_folder_with_outputs_is_no_change_even_if_other_runs_write_there(project: Project, words: str, script: str) -> None:
    create("runs/last.pt", "runs/other/last.pt", "runs/old/last.pt")
    project.launch(script, *words.split())
    edit("runs/other/last.pt", after_s=60)
    shutil.rmtree("runs/old")
    assert project.changes() == []
    project.launch(is_new=False)
    edit("runs/other/last.pt", "# again")
    assert project.changes() == []


def test_a_folder_stays_an_output_if_another_run_overwrites_the_result(project: Project) -> None:
    create("runs/last.pt")
    project.launch("os.system('echo new > runs/last.pt')", "runs")
    edit("runs/last.pt")
    assert project.changes() == []


def test_logs_and_unused_modules_in_a_named_folder_are_no_change(project: Project) -> None:
    names = ("m/slurm-1.out", "m/.git/index", "m/unused.py")
    create(*names)
    project.launch("", "m")
    for name in names:
        edit(name)
    assert project.changes() == []


def test_the_walk_of_a_folder_ends_and_begins_at_its_top(project: Project) -> None:
    create("m/z.bin", *(f"m/images/{number}.jpg" for number in range(100)))
    for name in ("a", "b"):
        os.symlink("..", f"m/images/{name}")
    hashes = hash_folder("m")
    assert len(hashes) == MAX_FOLDER_ENTRIES
    assert "z.bin" in hashes


def test_the_builtins_that_we_watch_work_as_before(project: Project) -> None:
    script = """
import pickle
class Reader:
    opener = open
assert Reader().opener(file='a.yaml').read() == '# first'
assert pickle.loads(pickle.dumps([open, os.rename])) == [open, os.rename]
open(os.dup(1), 'w').close()
"""
    project.launch(script, "a.yaml")


READS = "os.getenv('UNSET'), os.environ['L' + 'R'], 'FLAG' in os.environ, os.path.expandvars('$DATA'), os.environ.get('N')"


def test_the_variables_that_the_script_reads_count_even_after_a_kill(project: Project) -> None:
    project.launch(f"os.environ.copy(); {READS}{KILL}", LR="1", FLAG="1", DATA="1", N="1", UNREAD="1")
    assert project.changes(UNSET="2", LR="2", DATA="2", N="2", UNREAD="2") == ["$DATA", "$FLAG", "$LR", "$N", "$UNSET"]


def test_a_variable_that_only_a_library_reads_is_no_change(project: Project) -> None:
    project.launch("import gettext; gettext.find('none')", LANGUAGE="en")
    assert project.changes(LANGUAGE="de") == []


def test_variables_of_the_allocation_and_secrets_are_no_change(project: Project) -> None:
    names = [
        "SLURM_NODELIST",
        "MASTER_PORT",
        "PET_NNODES",
        "CUDA_VISIBLE_DEVICES",
        "HOSTNAME",
        "TMPDIR",
        "SSH_TTY",
        "KEEPSTEP_X",
        "HF_TOKEN",
    ]
    project.launch(f"[os.getenv(name) for name in {names}]", **dict.fromkeys(names, "1"))
    assert project.changes(**dict.fromkeys(names, "2")) == []


def test_a_short_value_is_no_token(project: Project) -> None:
    project.launch("os.getenv('LABEL_KEY')", LABEL_KEY="label")
    assert project.changes(LABEL_KEY="target") == ["$LABEL_KEY"]


def test_another_checkout_in_the_module_path_is_a_change_but_a_repeated_one_is_not(project: Project) -> None:
    create("v1/model.py", "v2/model.py")
    project.launch(PYTHONPATH="v1")
    assert project.changes(PYTHONPATH="v1:v1:missing") == []
    assert project.changes(PYTHONPATH="v2:v1") == ["the folders in PYTHONPATH"]


def test_a_look_at_a_live_job_does_not_hide_its_later_outputs(project: Project) -> None:
    project.launch(f"pass{KILL}", "data.bin")
    assert list_changes(RUN, project.command, {}, is_live=True) == []
    edit("data.bin")
    assert project.changes() == []


def test_a_batch_job_may_put_its_id_into_values(project: Project) -> None:
    project.launch("os.getenv('OUT'), os.getenv('STEPS')", "logs/100", SLURM_JOB_ID="100", OUT="out-100", STEPS="100")
    assert list_changes(RUN, ["python", "train.py", "logs/101"], {"SLURM_JOB_ID": "101", "OUT": "out-101", "STEPS": "100"}) == []


def test_no_value_is_stored(project: Project) -> None:
    project.launch("os.getenv('LR')", "--word=confidential", LR="confidential")
    assert "confidential" not in LOG.read_text()


@pytest.mark.parametrize("name", ["DB_PASS", "MYSQL_PWD", "SECRET_1"])
def test_not_even_the_hash_of_a_password_is_stored(project: Project, name: str) -> None:
    project.prepare(**{name: "guessable"})
    assert name not in LOG.read_text()


def test_a_shell_script_counts_with_what_it_names_and_refers_to(project: Project) -> None:
    Path("run.sh").write_text('python train.py --config a.yaml --lr "${LR:-1}" $EXTRA')
    Path("a.yaml").write_text("seed: ${oc.env:SEED,0}")
    project.command = ["bash", "run.sh"]
    project.launch("import model")
    edit("model.py")
    assert project.changes(LR="2", EXTRA="2", SEED="2", OTHER="2") == ["model.py", "$EXTRA", "$LR", "$SEED"]


@pytest.mark.parametrize(
    ("line", "warns"),
    [
        ("export PYTHONPATH=$PWD", True),
        ("PYTHONPATH=. python train.py", True),
        ('PYTHONPATH=".:${PYTHONPATH}"', False),
        ("# PYTHONPATH=.", False),
    ],
)
def test_a_script_that_replaces_the_module_path_gets_a_warning(
    project: Project, line: str, warns: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("run.sh").write_text(line)
    remember_configuration(RUN, LOG.name, ["bash", "run.sh"], {}, is_new=True)
    assert ("replaces PYTHONPATH" in capfd.readouterr().err) == warns


def test_a_resume_sets_a_new_baseline_and_keeps_what_was_read(project: Project) -> None:
    project.launch("import model; os.getenv('LR')")
    edit("model.py")
    project.launch(is_new=False, LR="2")
    assert project.changes(LR="2") == []
    edit("model.py", "# again")
    assert project.changes() == ["model.py", "$LR"]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_new_job_forgets_what_was_read_and_only_rank_0_records(project: Project, rank: int) -> None:
    project.launch("os.getenv('OLD')")
    project.launch("os.getenv('NEW')", rank=rank)
    assert project.changes(OLD="2", NEW="2") == (["$NEW"] if rank == 0 else [])


@pytest.mark.parametrize("is_new", [True, False])
def test_a_launch_that_ends_before_its_job_starts_hides_no_change(project: Project, is_new: bool) -> None:
    project.launch("import model")
    edit("model.py")
    project.prepare(is_new)
    project.prepare(is_new)
    assert project.changes() == ["model.py"]
    assert sorted(os.listdir(LOG.parent)) == ["1.jsonl", "3.jsonl"]


def test_after_a_deletion_the_earlier_job_counts(project: Project) -> None:
    project.launch()
    edit("train.py")
    project.prepare()
    project.record("SUCCEEDED", "job-2")
    assert project.changes() == []
    shutil.rmtree(RUN.path / "jobs" / "job-2")
    assert project.changes() == ["train.py"]


def test_a_line_that_was_cut_off_hides_no_other(project: Project) -> None:
    project.launch(f"open('{LOG}', 'a').write('\\n[\"vari'); os.getenv('LR')")
    assert project.changes(LR="2") == ["$LR"]


@pytest.mark.slow
def test_a_fork_of_the_launcher_records(project: Project, tmp_path: Path) -> None:
    async def case() -> None:
        added = project.prepare()
        async with ranked(tmp_path, "import os, model; os.getenv('LR')", env=added) as one:
            await one.all_ended()

    asyncio.run(case())
    project.record("SUCCEEDED")
    edit("model.py")
    assert project.changes(LR="2") == ["model.py", "$LR"]


COMPILES = """
import torch
def forward(x):
    import model
    assert "MISSING" not in os.environ
    return x * float(os.environ["SCALE"]) + int(os.getenv("SHIFT", "1")) + len([name for name in os.environ if name == "COPIED"])
def with_break(x):
    with open("a.yaml") as file:
        return x + len(file.read())
compiled = torch.compile(forward, backend="aot_eager", fullgraph=True)
assert compiled(torch.ones(())) == 4
os.environ.copy(), os.getenv("LATER")
with torch.compiler.set_stance("fail_on_recompile"):
    assert compiled(torch.ones(())) == 4
os.environ["SCALE"] = "3"
assert compiled(torch.ones(())) == 5
assert torch.compile(with_break, backend="eager")(torch.ones(())) == 8
"""


@pytest.mark.exhaustive
def test_compiled_code_keeps_its_full_graph_and_its_reads_count(project: Project) -> None:
    project.launch(COMPILES, "a.yaml", SCALE="2", COPIED="1")
    edit("model.py")
    assert project.changes(SCALE="3", SHIFT="2", COPIED="2") == ["model.py", "$SCALE", "$SHIFT"]
