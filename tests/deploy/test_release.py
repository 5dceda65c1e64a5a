"""The release workflow agrees with the package, the Dockerfile and the chart on names and versions."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
CHART = Path("deploy/helm/keepstep")
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())
SCRIPTS = {step["id"]: step["run"] for step in WORKFLOW["jobs"]["publish"]["steps"] if "id" in step}


def run_first_step(tag: str, checkout: Path) -> subprocess.CompletedProcess[str]:
    shutil.copytree(ROOT / CHART, checkout / CHART)
    shutil.copy(ROOT / "pyproject.toml", checkout)
    variables = {"GITHUB_REF_NAME": tag, "GITHUB_REPOSITORY_OWNER": "Some-Lab", "GITHUB_ENV": "variables"}
    variables["PATH"] = f"{Path(sys.executable).parent}:{os.defpath}"
    return subprocess.run(["bash", "-ec", SCRIPTS["names"]], cwd=checkout, env=variables, capture_output=True, text=True)


def test_the_published_chart_points_to_the_published_images(tmp_path: Path) -> None:
    run_first_step(f"v{VERSION}", tmp_path).check_returncode()
    assert (tmp_path / "variables").read_text().split() == [f"VERSION={VERSION}", "REGISTRY=ghcr.io/some-lab"]
    expected = yaml.safe_load((ROOT / CHART / "values.yaml").read_text())
    expected["image"]["registry"] = "ghcr.io/some-lab"
    assert yaml.safe_load((tmp_path / CHART / "values.yaml").read_text()) == expected


def test_a_tag_with_another_version_publishes_nothing(tmp_path: Path) -> None:
    done = run_first_step("v0.0.1", tmp_path)
    assert done.returncode == 1
    assert f"pyproject.toml has {VERSION}" in done.stdout


def test_every_image_and_the_chart_are_built_and_pushed() -> None:
    stages = (ROOT / "deploy/containers/Dockerfile").read_text().split("\nFROM ")
    images = {stage.split()[2] for stage in stages if "\nCMD " in stage}
    assert set(re.findall(r"^build (\w+)", SCRIPTS["build"], re.MULTILINE)) == images
    assert set(re.findall(r'docker push "\$REGISTRY/keepstep-(\w+):\$VERSION"', SCRIPTS["push"])) == images
    chart = yaml.safe_load((ROOT / CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION
    assert f'helm push "{chart["name"]}-$VERSION.tgz"' in SCRIPTS["push"]
