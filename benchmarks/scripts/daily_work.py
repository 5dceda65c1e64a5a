"""A job with a big log, many metrics and many outputs: `daily_work.py <log lines> <steps> <outputs>`. It notes when it begins and ends."""

import os
import random
import sys
import time
from pathlib import Path

import keepstep

FOLDER = Path(os.environ["BENCH_FOLDER"])
METRICS = [f"layer_{number}/norm" for number in range(20)]

(FOLDER / "began").write_text(str(time.time()))
lines, steps, outputs = map(int, sys.argv[1:])
for line in range(lines):
    print(f"INFO batch {line} of the training set took {random.random():.6f} s, and its samples had {random.randrange(4096)} tokens")
run = keepstep.start()
run.restore()
while run.steps < steps:
    run.step(**{name: random.random() for name in METRICS})
for number in range(outputs):
    Path(f"out/{number // 500}").mkdir(parents=True, exist_ok=True)
    Path(f"out/{number // 500}/{number}.txt").write_text(random.randbytes(100).hex())
(FOLDER / "ended").write_text(str(time.time()))
