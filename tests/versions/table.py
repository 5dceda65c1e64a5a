"""Keeps the results of the version matrix. ``python -m tests.versions.table`` writes them into the docs."""

import re
from pathlib import Path

from tests.versions.environments import AGES

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "build/versions"
PAGE = ROOT / "docs/reference/versions.md"
# By program: its name in the docs, and the family of its environments.
PROGRAMS = {
    "ddp": ("DDP", "torch"),
    "fully_shard": ("`fully_shard`", "torch"),
    "trainer": ("Hugging Face `Trainer`", "torch"),
    "lightning_fit": ("Lightning", "torch"),
    "mirrored": ("Keras with `MirroredStrategy`", "tensorflow"),
    "jax_loop": ("JAX", "jax"),
}


def record_result(program: str, age: str, versions: str, result: str) -> None:
    RESULTS.mkdir(parents=True, exist_ok=True)
    title, _ = PROGRAMS[program]
    (RESULTS / f"{program}-{age}").write_text(f"| {title} | {age} | {versions} | {result} |\n")


def write_table() -> None:
    """Raises FileNotFoundError unless the whole matrix has run."""
    header = "| training | age | versions | after a kill |\n|---|---|---|---|\n"
    rows = "".join((RESULTS / f"{program}-{age}").read_text() for program in PROGRAMS for age in AGES)
    PAGE.write_text(re.sub(re.escape(header) + r"(\|.*\n)*", header + rows, PAGE.read_text()))


if __name__ == "__main__":
    write_table()
