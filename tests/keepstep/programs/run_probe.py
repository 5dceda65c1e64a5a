"""Does what ``python -m keepstep.run.probe`` does."""

import runpy

runpy.run_module("keepstep.run.probe", run_name="__main__")
