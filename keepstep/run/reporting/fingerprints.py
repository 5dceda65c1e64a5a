"""Fingerprints of a rank's state after a step, and the log lines that carry them to
``keepstep study resume``.

PURE. Values whose paths differ only in numbers share one fingerprint, such as
``optimizer/state/*/exp_avg``. So a larger model needs no more fingerprints. Each has a digest,
which shows whether two states differ, and a sketch, which shows by how much. That is a count sketch
(Charikar et al., 2002) of the elements that verification samples too.
"""

from __future__ import annotations

import array
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from keepstep.protocol.replicas import digest_bytes
from keepstep.protocol.status_page import MAX_STEP
from keepstep.snapshot.verification.comparison import LARGEST
from keepstep.snapshot.verification.digests import digest_on_host
from keepstep.snapshot.verification.sampling import LateSample
from keepstep.snapshot.verification.sketch import ReadingKind
from keepstep.state.tree import PackedArrays, is_array
from keepstep.system.compat import StrEnum

MARK = "keepstep-fingerprints "
LINE_BYTES = 4000  # a pipe takes up to 4096 bytes at once, so no other output gets in between
BUCKETS = 16  # numbers in a sketch; distances between sketches are off by about 20 %
MAX_PATHS = 200  # per part; further values share one fingerprint
MAX_FINGERPRINTS = 2_000_000  # of a trial; 64 ranks with 60 paths write 384,000 in 100 steps
LONGEST_LINE = 4 * LINE_BYTES  # that is read; a single long path can exceed LINE_BYTES
# In keys: numbers, and the settings by which Lightning names a callback.
_VARYING_PART_OF_KEY = re.compile(r"[0-9]+|\{.*\}")


class FingerprintKind(StrEnum):
    ARRAY = "array"  # of floats
    NUMBER = "number"  # a single float
    METRIC = "metric"
    DISCRETE = "discrete"  # integers, text and random state, which have no meaningful distance


class FingerprintKey(NamedTuple):
    """Identifies a fingerprint within a state.

    ``path`` starts with the name of a part, or with "metrics", "random" or "attached".
    """

    path: str
    kind: FingerprintKind


class ValueFingerprint(NamedTuple):
    """The fingerprint of the values under one key.

    ``sketch`` is empty for DISCRETE. ``value``: as text, if there is only one.
    """

    digest: str
    sketch: Sequence[float]
    value: str | None


StateFingerprints = dict[FingerprintKey, ValueFingerprint]


class FingerprintLimitError(Exception):
    """A trial logged more than a study compares."""


def fingerprint_state(
    trees: Iterable[tuple[str, Any]], metrics: Mapping[str, float], folders: Sequence[str]
) -> StateFingerprints:
    """Return the fingerprints of named state trees and of metrics.

    ``folders`` differ between the runs that are compared. So of a text that contains one of them,
    only the file name counts.
    """
    leaves_by_key: dict[FingerprintKey, list[Any]] = {}
    for name, tree in trees:
        keys_before_tree = len(leaves_by_key)
        for path, leaf in _iter_leaves(tree, name, folders):
            key = FingerprintKey(path, _fingerprint_kind(leaf))
            # This tree has the states of the random generators. Each gets one fingerprint, without
            # a sketch, because the distance between two such states means nothing.
            if name == "random":
                key = FingerprintKey("/".join(path.split("/")[:2]), FingerprintKind.DISCRETE)
            elif key not in leaves_by_key and len(leaves_by_key) - keys_before_tree >= MAX_PATHS:
                # The tree has too many paths, so all further ones share a fingerprint.
                key = FingerprintKey(f"{name}/*", key.kind)
            leaves_by_key.setdefault(key, []).append(leaf)
    for name, value in metrics.items():
        leaves_by_key[FingerprintKey(f"metrics/{name}", FingerprintKind.METRIC)] = [value]
    return {key: _fingerprint_leaves(leaves, key.kind) for key, leaves in leaves_by_key.items()}


def _iter_leaves(node: Any, path: str, folders: Sequence[str]) -> Iterator[tuple[str, Any]]:
    """Yield the scalars and arrays of a tree with their paths, sorted by key.

    In the paths, list indices and the numbers in keys become "*", so that similar values share a
    fingerprint. Paths in ``folders`` differ between runs, so they are cut to their file names.
    """
    node = node.unpack() if type(node) is PackedArrays else node
    if isinstance(node, Mapping):
        items = [(_strip_folders(str(key), folders), item) for key, item in node.items()]
        for key, item in sorted(items, key=lambda pair: pair[0]):
            yield from _iter_leaves(
                item, f"{path}/{_VARYING_PART_OF_KEY.sub('*', key)[:200]}", folders
            )
    elif isinstance(node, list | tuple):
        for item in node:
            yield from _iter_leaves(item, f"{path}/*", folders)
    elif isinstance(node, str) and (records := _parse_json_lines(node)):
        # Walk into text with JSON records, such as a trainer's log history. The times in it differ
        # in each run, and must not share a fingerprint with its other values.
        yield from _iter_leaves(records, path, folders)
    elif is_array(node, type(node)) and math.prod(node.shape) == 1:
        yield path, node.item()
    else:
        yield path, _strip_folders(node, folders) if isinstance(node, str) else node


def _strip_folders(text: str, folders: Sequence[str]) -> str:
    """Return only the file name if ``text`` is a path that contains one of ``folders``."""
    if any(folder in text for folder in folders) and "/" in text:
        return text.rpartition("/")[2]
    return text


def _parse_json_lines(text: str) -> list[Any]:
    """Return the records of a text with one JSON object per line, or none for other text."""
    try:
        return [json.loads(line) for line in text.splitlines()] if text.startswith("{") else []
    except ValueError:
        return []


def _fingerprint_kind(leaf: Any) -> FingerprintKind:
    """Return ARRAY for several floats, NUMBER for a single one, and DISCRETE for anything else."""
    if isinstance(leaf, float):
        return FingerprintKind.NUMBER
    dtype = str(getattr(leaf, "dtype", ""))
    has_floats = "float" in dtype or "complex" in dtype
    return FingerprintKind.ARRAY if has_floats else FingerprintKind.DISCRETE


def _fingerprint_leaves(leaves: list[Any], kind: FingerprintKind) -> ValueFingerprint:
    # A digest on the device would depend on the layout in memory, which a restore may change.
    values = [digest_on_host(leaf) if is_array(leaf, type(leaf)) else leaf for leaf in leaves]
    digest = f"{digest_bytes(ascii(values).encode()):x}"
    sketch = [] if kind is FingerprintKind.DISCRETE else _sketch(leaves)
    texts = {None if is_array(leaf, type(leaf)) else ascii(leaf)[:80] for leaf in leaves}
    only_text = texts.pop() if len(texts) == 1 else None
    return ValueFingerprint(digest, array.array("d", sketch), only_text)


def _sketch(leaves: list[Any]) -> list[float]:
    """Add each sampled number, with a pseudorandom sign, to one of at most BUCKETS sums."""
    with np.errstate(all="ignore"):  # the script may have turned warnings into errors
        numbers = np.concatenate([_sample_numbers(leaf) for leaf in leaves])
        numbers = np.nan_to_num(numbers, nan=LARGEST).clip(-LARGEST, LARGEST)
    buckets = np.arange(len(numbers)) % BUCKETS
    sums = np.bincount(buckets, numbers * _draw_signs(len(numbers)))
    return [float(f"{number:.10g}") for number in sums]  # ten digits keep the log lines short


def _sample_numbers(leaf: Any) -> Any:
    """Return the sampled elements of a leaf, scaled so that their norm estimates that of all."""
    reading = LateSample([("", ReadingKind.ARRAY, leaf)]).wait().get("")
    numbers = np.array(reading.values if reading else (), float, ndmin=1)
    size = math.prod(getattr(leaf, "shape", ()))
    return numbers * math.sqrt(size / max(1, len(numbers)))


@lru_cache(maxsize=MAX_PATHS)
def _draw_signs(count: int) -> Any:
    # A generator of our own leaves the script's alone.
    return np.random.RandomState(0).randint(2, size=count) * 2.0 - 1


def format_fingerprints(step: int, state: StateFingerprints) -> Iterator[str]:
    """Yield log lines of at most LINE_BYTES.

    Each has the step, the number of entries in all lines, and some of the entries.
    """
    batches: list[list[str]] = [[]]
    for entry, fingerprint in state.items():
        text = json.dumps([*entry, *fingerprint], separators=(",", ":"), default=list)
        batch_bytes = sum(len(row) + 1 for row in (*batches[-1], text))  # each with its comma
        if batch_bytes > LINE_BYTES - 100:  # leave space for the start of the line
            batches.append([])
        batches[-1].append(text)
    for batch in batches:
        yield f"{MARK}[{step},{len(state)},[{','.join(batch)}]]\n"


def parse_fingerprints(log: str, limit: int = MAX_FINGERPRINTS) -> dict[int, StateFingerprints]:
    """Return the fingerprints in the log of one rank and generation, by step.

    Leave out steps whose lines are damaged or missing. Raises FingerprintLimitError if the log has
    more than ``limit`` fingerprints, or more lines with them.
    """
    if log.count(MARK) > limit:
        raise FingerprintLimitError
    states: dict[int, StateFingerprints] = {}
    expected_count_by_step: dict[int, int] = {}
    decoder = json.JSONDecoder()
    # A step may span several lines. Each says how many fingerprints the whole step has.
    for text in log.split(MARK)[1:]:
        try:
            (step, expected_count, rows), _ = decoder.raw_decode(text[:LONGEST_LINE])
            state = dict(_read_row(*row) for row in rows)
        except (ValueError, TypeError, OverflowError, RecursionError):
            continue
        limit -= len(state)
        if limit < 0:
            raise FingerprintLimitError
        if type(step) is int and type(expected_count) is int and 0 <= step <= MAX_STEP:
            states.setdefault(step, {}).update(state)
            expected_count_by_step[step] = expected_count
    return {
        step: states[step]
        for step, expected_count in expected_count_by_step.items()
        if len(states[step]) == expected_count
    }


def _read_row(
    path: Any, kind: Any, digest: Any, sketch: Any, value: Any
) -> tuple[FingerprintKey, ValueFingerprint]:
    """Convert a row of a log line. Check its types, because a script can log anything."""
    if not (
        isinstance(path, str)
        and isinstance(digest, str)
        and isinstance(value, str | None)
        and len(sketch) <= BUCKETS
    ):
        raise ValueError("not a fingerprint")
    return FingerprintKey(path, FingerprintKind(kind)), ValueFingerprint(
        digest, array.array("d", sketch), value
    )
