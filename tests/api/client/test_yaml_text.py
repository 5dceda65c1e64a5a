"""No YAML, JSON or TOML input causes a traceback, fills the memory or takes forever."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.cli.spec_overrides import parse_changes
from keepstep.client import BadInput
from keepstep.client.errors import SettingsError
from orchestrator.settings import load_server_settings
from tests.api.cli.calls import keepstep
from tests.api.conftest import TOKEN, NoCluster, serving

VALID_SPEC = "name: a\nframework: plain\ncommand: [a]\n"
ALIAS_BOMB = "a0: &a0 [x]\n" + "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]\n" for n in range(1, 12))
MERGE_BOMB = "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 10)}]}}\n" for n in range(1, 12))
ALIAS_CHAIN = "a0: &a0 [x]\n" + "".join(f"a{n}: &a{n} [*a{n - 1}]\n" for n in range(1, 500))
ERROR_BY_TEXT = {  # file content -> expected error
    "- a": "must be a mapping",
    "a: [": "not valid YAML",
    "a:\n\tb: 1": "line 2, column 1: YAML allows no tab here",
    "a:\xa0b\nc: d": "no-break spaces",
    f"{VALID_SPEC}working_dir: [a]": "working_dir: must be a path",
    f"{VALID_SPEC}working_dir: nowhere": "is not a folder",
    f"{VALID_SPEC}resources: {{nodes: 4, nodes: 4}}": "resources.nodes: is given twice",
    "[" * 2000: "nested too deeply",
    ALIAS_BOMB: "more than 100000 values, counting all that an alias (*) stands for",
    MERGE_BOMB: "counting all that an alias (*) stands for",
    ALIAS_CHAIN: "counting all that an alias (*) stands for",
    "a: &a [*a]": "an alias (*) contains itself",
    "a: &a\n  b: {<<: *a}": "an alias (*) contains itself",
    f"{VALID_SPEC}priority: {'9' * 5000}": "priority: must be a",
    f"{VALID_SPEC}priority: 1{':59' * 90}": "priority: must be a",
    f"{VALID_SPEC}priority: !!int many": "priority: must be a",
    f"{VALID_SPEC}priority: !!bool many": "priority: must be a",
    f"{VALID_SPEC}priority: !!int ''": "priority: must be a",
    f"{VALID_SPEC}priority: 1e999999": "priority: must be a",
    f"{VALID_SPEC}priority: 1\npriority: 2": "priority: is given twice",
    f"{VALID_SPEC}env: !!python/object/apply:os.system [true]": "line 4, column 6: unknown alias (*) or tag (!)",
    f"{VALID_SPEC}env: !!binary soon": "line 4, column 6: unknown alias (*) or tag (!)",
    f"{VALID_SPEC}env: !sec!ret": "line 4, column 6: unknown alias (*) or tag (!)",
    f"{VALID_SPEC}env: !!set {{a}}": "line 4, column 6: unknown alias (*) or tag (!)",
    f"{VALID_SPEC}env: {{[a]: b}}": "line 4, column",
    f'{{"name": {"[" * 100_000}{"]" * 100_000}}}': "nested too deeply",
    f'{{"name": {"9" * 5000}}}': "name: is too long",
    f'{VALID_SPEC}env: "\\UFFFFFFFF"': "characters that YAML does not allow",
    f"%YAML 1.9\n---\n{VALID_SPEC}": "not valid YAML",
    f"{VALID_SPEC}env: {{<<: 5}}": "`<<` needs a mapping",
    "#" * 1024 * 1024 + "\n": "has more than 1048576 characters",
    "\0": "characters that YAML does not allow",
}


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory, upgraded: Path) -> Iterator[str]:
    """The address of a server, because only a server validates the fields of a job."""
    with serving(tmp_path_factory.mktemp("server"), upgraded, NoCluster()) as running:
        yield running.address


@pytest.mark.timeout(60)
@pytest.mark.parametrize("text", ERROR_BY_TEXT, ids=lambda text: text[:30])
def test_a_hostile_job_file_gets_short_errors(address: str, tmp_path: Path, text: str) -> None:
    (tmp_path / "job.yaml").write_text(text)
    done = keepstep("job", "plan", "-f", str(tmp_path / "job.yaml"), KEEPSTEP_SERVER=address, KEEPSTEP_TOKEN=TOKEN)
    lines = done.stderr.splitlines()
    assert (done.returncode, done.stdout) == (2, "")
    assert all(line.startswith("error: ") and len(line) < 1000 for line in lines), lines
    assert any(ERROR_BY_TEXT[text] in line for line in lines), lines


@pytest.mark.parametrize("value", ["[" * 5000, "[&a [*a]]", "{a: !!python/object:x {}}"])
def test_a_hostile_value_of_set_is_refused(value: str) -> None:
    for field in ("priority", "resources.nodes"):
        with pytest.raises(BadInput, match=rf"^{field}: is not valid YAML;"):
            parse_changes([f"{field}={value}"])
    assert parse_changes([f"name={value}"]) == {"name": value}


@pytest.mark.parametrize("text", ["a = " + "[" * 5000, f"port = {'9' * 5000}", f"port = 0x{'f' * 5000}", "port = 1\nport = 2"])
def test_a_hostile_config_file_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "config.toml").write_text(text)
    with pytest.raises(SettingsError, match=r"config\.toml"):
        load_server_settings(tmp_path)
