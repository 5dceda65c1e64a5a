"""A program that asks a GPU driver for its number of GPUs.

It prints that number, or the driver's error, or nothing without that driver. Arguments: the
library, and its functions that start it, count GPUs and describe an error. It imports nothing of
KeepStep.
"""

import ctypes
import sys


def query_gpu_count(library: str, *functions: str) -> str:
    try:
        start, count, describe = (getattr(ctypes.CDLL(library), name) for name in functions)
    except (OSError, AttributeError):
        return ""
    found = ctypes.c_int()
    text = ctypes.c_char_p()
    code = start(0) or count(ctypes.byref(found))
    if code:
        describe(code, ctypes.byref(text))
        return f"error {code}: {(text.value or b'no description').decode()}"
    return str(found.value)


if __name__ == "__main__":
    print(query_gpu_count(*sys.argv[1:]))
