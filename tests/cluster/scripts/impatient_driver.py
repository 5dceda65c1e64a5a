"""A driver whose time limits are short while the file `impatient` is in its state folder, which is the first argument."""

import sys
import threading
import time
from pathlib import Path

from orchestrator.cluster.driver import monitors, program


def follow(file: Path) -> None:
    usual = monitors.SILENT_S
    while True:
        monitors.SILENT_S = 3.0 if file.exists() else usual
        time.sleep(0.05)


threading.Thread(target=follow, args=[Path(sys.argv.pop(1)) / "impatient"], daemon=True).start()
program.main()
