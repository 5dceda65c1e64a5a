"""The shell commands in docs/how-to/rest.md."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/how-to/rest.md").read_text()
SETUP, THREE_CALLS, *OTHER_CALLS = re.findall(r"```sh\n(.*?)\n```", GUIDE, re.DOTALL)
