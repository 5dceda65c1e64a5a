"""When a job file without `working_dir` uploads its folder."""

from pathlib import Path

import pytest

from keepstep.client.errors import BadInput
from keepstep.client.submission import job_file


@pytest.mark.parametrize(
    ("text", "uploads"),
    [
        ("command: python train.py", True),
        ("command: python trian.py", True),
        ("command: python3.11 trian.py", True),
        ("command: python -m train", True),
        ("command: python train.py -c 4", True),
        ("command: python -m train -c /shared/config.yaml", True),
        ("command: python train.py | tee log", True),
        ("command: [tool, --config, job.yaml]", True),
        ("command: tool\nruntime: {requirements: needs.txt}", True),
        ("command: python train.py\nworking_dir: null", False),
        ("command: python train.py\nbundle: abc", False),
        ("command: python /app/train.py\nruntime: {image: mine}", False),
        ("command: cd /shared && python other.py", False),
        ("command: python -m installed", False),
        ("command: 5", False),
        ("command: []", False),
        ("command: torchrun --nproc-per-node 2 trian.py", True),
        ("command: ./trian.sh", True),
        ("command: python /app/train.py config=/shared/base.py", False),
        ("command: python -m installed --config configs/base.py", False),
        ("command: tool s3://bucket/train.py", False),
        ("command: python ../other/train.py", False),
    ],
)
def test_the_folder_goes_along_if_the_job_needs_it(tmp_path: Path, text: str, uploads: bool) -> None:
    (tmp_path / "train.py").touch()
    (tmp_path / "job.yaml").write_text(text)
    assert (job_file.read_job_file(tmp_path / "job.yaml").upload is not None) is uploads


@pytest.mark.parametrize("section", ["secrets", "env"])
def test_the_default_uploads_no_job_file_with_secret_values(tmp_path: Path, section: str) -> None:
    file = tmp_path / "job.yaml"
    file.write_text(f"command: python train.py\n{section}: {{TOKEN: written}}")
    with pytest.raises(BadInput, match=f"a secret value in `{section}"):
        job_file.read_job_file(file)
    file.write_text(f"command: python train.py\n{section}: {{TOKEN: null}}")
    assert job_file.read_job_file(file, {f"{section}.TOKEN": "given"}).upload is not None


def test_short_settings_are_not_secrets_whatever_their_names(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text("command: python train.py\nenv: {EOS_TOKEN: </s>, METRIC_KEY: loss, USE_AUTH_TOKEN: false}")
    assert job_file.read_job_file(file).upload is not None


def test_a_home_folder_is_uploaded_only_on_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "job.yaml").write_text("command: python train.py")
    with pytest.raises(BadInput, match=r"would upload your home folder.*write `working_dir: \.` in the job file"):
        job_file.read_job_file(tmp_path / "job.yaml")
    assert job_file.read_job_file(tmp_path / "job.yaml", {"working_dir": str(tmp_path)}).upload is not None
