"""Turns off the garbage collector in bare runs. It takes a third of the time to import a framework, and seconds at the exit."""

import atexit
import gc

gc.disable()
atexit.register(gc.freeze)
