"""Does what ``python -m keepstep.probe`` does."""

import runpy

runpy.run_module("keepstep.probe", run_name="__main__")
