"""Counts steps and prints them until the file ``enough`` lies in its folder. It needs no framework, so its job starts in a second."""

import os
import time

step = 0
while not os.path.exists("enough"):
    step += 1
    print(f"step={step} ", flush=True)
    time.sleep(0.02)
print("finished", flush=True)
