"""Gives a server without a cluster a job with stored outputs."""

from pathlib import Path

from tests.api.conftest import Running
from tests.workers.make import spec
from workers.files.outputs import store_outputs


def job_with_outputs(server: Running, files: dict[str, bytes]) -> Path:
    """Return the folder of a job whose output ``model`` has ``files``. Its name is the job's id."""
    job = server.submit(outputs={"model": "./out/"})
    home = server.state_dir / "storage" / "jobs" / job["id"]
    for name, data in files.items():
        (path := home / "work/out" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    store_outputs(spec(storage_url=str(home), outputs=job["spec"]["outputs"]), 0, home, lambda: None)
    return home
