"""Loads the server's settings when a command needs them.

Importing them takes too long for `keepstep --help`.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.client.discovery import state_folder

if TYPE_CHECKING:
    from orchestrator.settings import ServerSettings


def load_settings(state_dir: Path | None, **overrides: Any) -> ServerSettings:
    """Return the server's settings, including those saved for its systemd service."""
    from api.cli.service import systemd, units
    from orchestrator.settings import load_server_settings

    systemd.adopt_environment(units.SERVER, state_folder(state_dir))
    return load_server_settings(state_dir, **overrides)
