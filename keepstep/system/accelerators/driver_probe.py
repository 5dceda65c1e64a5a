"""A program that asks a GPU driver for its number of GPUs.

It prints that number, or the driver's error, or nothing without that driver. Arguments: the
library, and its functions that start it, count GPUs and describe an error. It imports nothing of
KeepStep.
"""

import ctypes
import sys


def query_gpu_count(library: str, *functions: str) -> str:
    """Return the number of GPUs as text, the driver's error, or "" if the library is missing.

    ``functions`` names three of the library's C functions, such as cuInit, cuDeviceGetCount and
    cuGetErrorString. They return 0 on success.
    """
    try:
        init, count_gpus, describe_error = (
            getattr(ctypes.CDLL(library), name) for name in functions
        )
    except (OSError, AttributeError):
        return ""
    gpu_count = ctypes.c_int()
    error_text = ctypes.c_char_p()
    code = init(0)
    if not code:
        code = count_gpus(ctypes.byref(gpu_count))
    if code:
        describe_error(code, ctypes.byref(error_text))
        return f"error {code}: {(error_text.value or b'no description').decode()}"
    return str(gpu_count.value)


if __name__ == "__main__":
    print(query_gpu_count(*sys.argv[1:]))
