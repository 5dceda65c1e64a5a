"""Puts the top folders of the repository into the server's wheel.

An editable install reads them in place instead.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

CONTENTS = {  # in the repository -> in the wheel
    "api": "api",
    "orchestrator": "orchestrator",
    "workers": "workers",
    "LICENSE": "orchestrator/LICENSE",
    "migrations": "orchestrator/migrations",
    "examples/word_spaces": "api/cli/examples/word_spaces",  # for `keepstep demo`
}


class TopFolders(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            repository = Path(self.root).parents[1]
            build_data["force_include"] = {
                str(repository / source): target for source, target in CONTENTS.items()
            }
