"""Functions for streams. They need a file of their own, because the globals of a test would keep a stream from seeking."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any

import datasets
import numpy as np
from transformers import BertTokenizer

OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "map": lambda stream: stream.map(lambda row: {"n": row["n"] + 1}),
    "filter": lambda stream: stream.filter(lambda row: row["n"] % 5),
    "batched": lambda stream: stream.map(lambda rows: {"n": rows["n"][::2]}, batched=True, batch_size=17),
    "format": lambda stream: stream.with_format("numpy"),
    "select": lambda stream: stream.select_columns("n"),
    "shuffle": lambda stream: stream.shuffle(generator=np.random.Generator(np.random.MT19937(1)), buffer_size=9, max_buffer_input_shards=1),
}
ROWS = 600
READS = os.memfd_create("reads")  # a counter in memory would keep the stream from seeking


def new_reads() -> int:
    count = os.fstat(READS).st_size
    os.ftruncate(READS, os.lseek(READS, 0, os.SEEK_SET))
    return count


def tokenize(row: dict[str, Any]) -> dict[str, Any]:
    os.write(READS, b".")
    return {"input_ids": [row["n"]] * (1 + row["n"] % 3)}


def blocks(rows: dict[str, Any]) -> dict[str, Any]:
    tokens = [token for row in rows["input_ids"] for token in row]
    return {"input_ids": [tokens[i : i + 3] for i in range(0, len(tokens), 3)]}


def without_duplicates(stream: Any) -> Any:
    is_new = remembering()
    return stream.filter(lambda row: is_new(row["input_ids"][0]))


def remembering() -> Callable[[int], bool]:
    state: Any = {"seen": set()}  # the only duplicates are the last rows, which no check right after a seek would notice
    return lambda n: (key := n % (ROWS - 5)) not in state["seen"] and not state["seen"].add(key)


def generated_without_duplicates(_: Any) -> Any:
    is_new = remembering()

    def rows(firsts: list[int]) -> Any:
        return ({"n": n} for first in firsts for n in range(first, first + 100) if is_new(n))

    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"firsts": [*range(0, ROWS, 100)]}).map(tokenize)


def with_tokenizer(stream: Any) -> Any:
    tokenizer = BertTokenizer()  # its first call changes its settings
    return stream.map(lambda row: {"more": tokenizer(str(row), truncation=True, max_length=4)["input_ids"]})


def numbers(spans: list[tuple[int, int]]) -> Iterator[Any]:
    return ({"n": n} for span in spans for n in range(*span))


def is_wanted(row: dict[str, Any]) -> bool:
    return row["input_ids"][0] % 5 > 0
