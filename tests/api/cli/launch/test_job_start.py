"""What a job removes of the jobs that it continues."""

from types import SimpleNamespace

from api.cli.launch.job_start import remove_superseded_checkpoints
from keepstep.client.run_folders import JobRecord, RunFolder


def test_a_finished_job_keeps_its_checkpoints_when_its_training_is_extended(tmp_path):
    run = RunFolder(tmp_path / "run")
    parents = {"job-1": None, "job-2": "job-1", "job-3": "job-2", "job-4": "job-3"}
    for name in parents:
        (tmp_path / name).mkdir()
        run.write_record(JobRecord({"id": name, "created_at": name}, name == "job-2", "", 0))
    client = SimpleNamespace(
        list=lambda: [{"id": name, "parent": parent} for name, parent in parents.items()],
        checkpoints=lambda name: [{"url": str(tmp_path / name), "pinned": False}],
    )
    job = {"parent": "job-3", "checkpoint_step": 40, "origin": {"step": 30, "url": str(tmp_path / "job-3")}}
    remove_superseded_checkpoints(client, run, job)
    assert sorted(folder.name for folder in tmp_path.glob("job-*")) == ["job-2", "job-3", "job-4"]
