"""Builds the stand-in for CUDA and NCCL. With it preloaded, the CUDA build of PyTorch finds GPUs.

The allocator, random state, ProcessGroupNCCL, watchdog and flight recorder are then the real ones. Every function that PyTorch calls and
stand_in.cpp lacks does nothing and reports success.
"""

import re
import subprocess
from importlib.util import find_spec
from pathlib import Path

REPLACED = re.compile(r" U ((?:cuda|nccl|cublas)[A-Z]\w+|__cuda(?:P\w+CallConfiguration|GetKernel|LaunchKernel\w*))")
KEPT = re.compile(r"ErrorString|ErrorName|ncclGetLastError|GetVersion")  # so that error texts are NVIDIA's


def build(folder: Path) -> Path:
    """Compile the library into ``folder`` and return it."""
    torch = Path(find_spec("torch").origin).parent
    headers = [f"-I{path}" for path in torch.parent.glob("nvidia/*/include")]
    assert headers, "these tests need the CUDA build of torch. Run them with `make test-cuda`"
    symbols = subprocess.run(["nm", "-D", "-u", *torch.glob("lib/lib*.so")], capture_output=True, text=True, check=True).stdout
    names = sorted(name for name in set(REPLACED.findall(symbols)) if not KEPT.search(name))
    (folder / "rest.c").write_text("".join(f"__attribute__((weak)) int {name}() {{ return 0; }}\n" for name in names))
    sources = ["-xc", folder / "rest.c", "-xc++", Path(__file__).with_suffix(".cpp")]
    flags = ["-std=c++20", "-w", "-shared", "-fPIC", *headers, "-Wl,-soname,libcuda.so.1"]
    subprocess.run(["g++", *flags, *sources, "-o", folder / "libcuda.so.1"], check=True)
    return folder / "libcuda.so.1"
