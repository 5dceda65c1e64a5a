"""Notes in ``lives-<rank>`` when it began and ended, and whether another process of its rank lived beside it. Ends with the code that the
file ``enough`` holds, when it is there."""

import fcntl
import json
import os
import pathlib
import time

rank = os.environ["KEEPSTEP_RANK"]
alone = open(f"alone-{rank}", "w")  # noqa: SIM115 - locked until the process ends


def note(what: str) -> None:
    with open(f"lives-{rank}", "a") as file:
        entry = {"what": what, "at": time.time(), "pid": os.getpid(), "generation": int(os.environ["KEEPSTEP_GENERATION"])}
        file.write(json.dumps(entry) + "\n")


try:
    fcntl.flock(alone, fcntl.LOCK_EX | fcntl.LOCK_NB)
    note("began")
except BlockingIOError:
    note("beside another")
enough = pathlib.Path("enough")
while not enough.exists() or not (code := enough.read_text()):
    time.sleep(0.02)
note("ended")
raise SystemExit(int(code))
