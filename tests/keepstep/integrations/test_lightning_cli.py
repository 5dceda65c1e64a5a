"""LightningCLI refuses to start where it finds a configuration file. A restart always finds one."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytestmark = pytest.mark.slow


def save_config(folder: Path, generation: int, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Run the CLI's callback in a folder with an earlier configuration, and return its parser."""
    from lightning.pytorch import cli

    from keepstep.integrations.lightning import entry

    class SaveConfigCallback(cli.SaveConfigCallback):
        """Takes the patch, so that Lightning's own class stays as it is."""

    (folder / "config.yaml").touch()
    monkeypatch.setattr(entry, "read_environment", lambda: Mock(position=Mock(generation=generation)))
    entry.hook_cli(SimpleNamespace(SaveConfigCallback=SaveConfigCallback))  # type: ignore[arg-type]
    parser = Mock()
    trainer = Mock(log_dir=str(folder), is_global_zero=True, strategy=Mock(broadcast=lambda value: value))
    SaveConfigCallback(parser, Mock()).setup(trainer, Mock(), "fit")
    return parser


@pytest.mark.exhaustive
def test_a_restart_replaces_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_config(tmp_path, 1, monkeypatch).save.assert_called_once()


def test_a_first_start_is_refused_as_without_keepstep(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="NOT exist"):
        save_config(tmp_path, 0, monkeypatch)
