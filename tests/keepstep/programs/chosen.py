"""Runs the program that the variable PROGRAM names, in this process: one launcher serves them all."""

import os
import runpy
import sys

if tf := sys.modules.get("tensorflow"):
    # On a busy machine, the autotuner of tf.data can miss that its iterator has ended. The script then waits for up to a minute.
    untuned = tf.data.Options()
    untuned.autotune.enabled = False
    tf.data.Dataset._apply_debug_options = lambda dataset: dataset.with_options(untuned)  # each new iterator calls it

sys.argv[1:] = os.environ["ARGS"].split()
sys.path.append(os.path.dirname(os.environ["PROGRAM"]))
os.chdir(os.environ.get("CWD", "."))
runpy.run_path(os.environ["PROGRAM"], run_name="__main__")
