"""Rank 1 ends with the statement in the argument, while rank 0 waits for its input to close."""

import contextlib
import sys

import jax

import keepstep

run = keepstep.start()
with contextlib.suppress(SystemExit):
    sys.exit(5)
try:
    exec(sys.argv[1]) if run.rank else sys.stdin.read()
finally:
    if "shutdown" in sys.argv:
        jax.distributed.shutdown()
