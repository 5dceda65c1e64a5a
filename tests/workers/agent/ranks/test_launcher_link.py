"""What each new launcher of a job gives its ranks, and what it leaves behind."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.workers.local_ranks import ranked
from workers.contract.secrets import Secrets

pytestmark = pytest.mark.slow

# It runs in its own process, because it adopts orphans.
LOSES_ITS_LAUNCHER = """
import asyncio, os, pathlib, sys
from keepstep.system.process_tree import read_process_state
from tests.workers.local_ranks import ranked
SCRIPT = "import subprocess, time; print(subprocess.Popen(['/bin/sleep', '60'], env={}, start_new_session=True).pid); time.sleep(60)"
async def main():
    async with ranked(pathlib.Path(sys.argv[1]), SCRIPT) as one:
        one.launcher.adopt_orphans()
        daemon = int(await one.until(lambda: one.log(0)))
        os.kill(one.launcher.pid, 9)
        await one.all_ended()
        print(read_process_state(daemon))
asyncio.run(main())
"""


def run(home: Path, script: str, **changes: Any) -> tuple[str, str]:
    """Return the last line of a job's output, and its events."""

    async def job() -> tuple[str, str]:
        async with ranked(home, script, **changes) as one:
            (report,) = await one.all_ended()
            assert report.exit_code == 0, one.log(0)
            return one.log(0).splitlines()[-1], " ".join(text for _, _, text in one.context.notes)

    return asyncio.run(job())


def test_strings_have_the_same_hash_in_every_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert run(tmp_path, "print(hash('a'))") == run(tmp_path, "print(hash('a'))")


@pytest.mark.exhaustive
def test_a_daemon_without_the_jobs_mark_ends_with_a_killed_launcher(tmp_path: Path) -> None:
    assert subprocess.check_output([sys.executable, "-c", LOSES_ITS_LAUNCHER, tmp_path], text=True) == "None\n"


@pytest.mark.exhaustive
def test_a_secret_that_a_library_reads_at_import_reaches_it(tmp_path: Path) -> None:
    script = "import transformers, huggingface_hub.constants as hub; print(len(hub.ENDPOINT))"
    endpoint = "https://user:password@hub.example"
    length, events = run(tmp_path, script, framework="pytorch", secrets=Secrets({"HF_ENDPOINT": endpoint}))
    assert int(length) == len(endpoint)
    assert "transformers reads the secret HF_ENDPOINT at import" in events
