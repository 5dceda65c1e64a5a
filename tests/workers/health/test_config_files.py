"""Rule overrides and device files: what they change, how mistakes are named, and that the guide is true."""

import re
from dataclasses import fields, replace
from pathlib import Path

import pytest

from workers.health.check_runner import CHECKS
from workers.health.config_files import EXAMPLES, HealthFileError, load_config, load_recording
from workers.health.recording import Frame, play_back_until
from workers.health.rules import HealthConfig, Rule
from workers.health.signals import SIGNALS

GUIDE = (Path(__file__).parents[3] / "docs" / "reference/node-health.md").read_text()
BAD_RULES = {
    "poll_seconds = 0": "poll_seconds: must be from 0.05 to 60",
    "poll_seconds = ": "cannot be read",
    "poll_seconds.x = 1": "poll_seconds: Input should be a valid number",
    "minimum_gb_per_second.nic = 1": "'nic' is unknown; use one of launch",
    "rules.GpuHot.pols = 1": "rules.GpuHot.pols: there is no such field",
    "rules.GpuHot.polls = 0": "rules.GpuHot.polls: must be from 1",
    "rules.GpuHott.polls = 1": "rules.GpuHott.signal: Field required",
    'rules.GpuHot.action = "reboot"': "'cordon' or 'drain'",
    'rules.GpuHot.signal = "tpu"': "signal: 'tpu' is unknown",
    "rules.GpuHot.when.heat = 1": "when: 'heat' is unknown",
    'rules.GpuHot.when.power_w = ">5"': "when.power_w: is a number",
    'rules.GpuHot.when.power_w = "~ 5"': "when.power_w: is a number",
    'rules.GpuHot.stays_while.name = "> 5"': "stays_while.name: is text",
    'rules.GpuHot.when.name = "~ ("': "when.name",
    'rules.GpuHot.message = "{power_w:d}"': "message: 'power_w:d' is unknown",
    'rules.GpuHot.message = "{"': "write values as {name}",
}
BAD_RECORDINGS = {
    "at: 0": "content: Input should be a valid list",
    "- {": "cannot be read",
    "- {gpu: {}}": "0.at: Field required",
    "- {at: 0, gpus: {}}": "0.gpus: there is no such field",
    "- {at: 0, gpu: {0: {power_w: high}}}": "0.gpu.power_w: must be a number",
    "- {at: 0, gpu: {0: {slowdown_bits: .nan}}}": "0.gpu.slowdown_bits: must be a number",
    "- {at: 0, hanging_probes: [nvml]}": "use one of host, disks, gpus",
}


def written(folder: Path, text: str) -> Path:
    (folder / "file").write_text(text)
    return folder / "file"


@pytest.mark.parametrize("text", BAD_RULES | BAD_RECORDINGS)
def test_a_mistake_is_named(tmp_path: Path, text: str) -> None:
    with pytest.raises(HealthFileError, match=f"{tmp_path}.*{re.escape((BAD_RULES | BAD_RECORDINGS)[text])}"):
        (load_config if text in BAD_RULES else load_recording)(written(tmp_path, text))


def test_the_override_in_the_guide_changes_only_what_it_names(tmp_path: Path) -> None:
    shipped = load_config().rules
    rules = load_config(written(tmp_path, "".join(re.findall(r"```toml\n(.*?)```", GUIDE, re.DOTALL)))).rules
    assert not rules.pop("GpuWarm").enforce
    low = replace(shipped["DiskLow"], when={"free_mb": "< 50000", "free_percent": "< 10"})
    assert rules == shipped | {"DiskLow": low, "ClockSkew": replace(shipped["ClockSkew"], action="warn")}


def test_the_recording_in_the_guide_plays(tmp_path: Path) -> None:
    recording = load_recording(written(tmp_path, re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL)[0]))
    moments = [play_back_until(recording, at) for at in (0, 20, 70)]
    assert [(len(one.lines), one.reading["gpu"]["0"].get("error")) for one in moments] == [(0, None), (1, "GpuIsLost"), (0, None)]
    assert moments[0].boot_id == moments[1].boot_id != moments[2].boot_id


def test_the_guide_names_everything() -> None:
    names = {*load_config().rules, *SIGNALS, *CHECKS, *(path.stem for path in EXAMPLES.iterdir())}
    names |= {value for values in SIGNALS.values() for value in values}
    names |= {one.name for kind in (Rule, Frame, HealthConfig) for one in fields(kind)} - {"rules"}
    assert names - set(re.findall(r"`([\w-]+)`", GUIDE)) == set()
