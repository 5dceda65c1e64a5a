"""The server's part in warm nodes."""

from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.settings import load_server_settings
from workers.contract.health import WarmPolicy


def test_the_setting(tmp_path: Path) -> None:
    assert load_server_settings(tmp_path).warm == WarmPolicy(("pytorch", "tensorflow", "jax"), ahead=False)
    assert load_server_settings(tmp_path, warm_frameworks="jax, pytorch").warm == WarmPolicy(("jax", "pytorch"), ahead=True)
    assert load_server_settings(tmp_path, warm_frameworks="off").warm == WarmPolicy(())
    with pytest.raises(SettingsError, match=r"warm_frameworks: .*must be auto, all, off, or some of pytorch,"):
        load_server_settings(tmp_path, warm_frameworks="torch")
