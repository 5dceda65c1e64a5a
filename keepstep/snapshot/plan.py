"""Plans what a rank writes into each part of a slot, and where. PURE."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.snapshot.blocks import block_sums
from keepstep.snapshot.layout import ALIGN, Layout, lay_out, partition, spec_json
from keepstep.snapshot.outline import Outline
from keepstep.snapshot.tree import LeafSpec, flatten, scalars_json, spec_of


@dataclass(frozen=True)
class PartPlan:
    """The layout of one part of a slot, valid while the state keeps its structure."""

    outline: Outline
    indices: tuple[int, ...]  # indices of the arrays that this rank writes
    specs: tuple[LeafSpec, ...]  # of these arrays
    layout: Layout
    text: str  # the description without scalars

    def describe(self, scalars: Sequence[Any]) -> bytes:
        return f'{self.text},"scalars":{scalars_json(scalars)}}}'.encode()


@dataclass(frozen=True)
class Plan:
    shared: PartPlan
    own: PartPlan

    @property
    def sizes(self) -> tuple[int, int]:
        """The sizes in bytes of both images, padded so that the second one is aligned."""
        shared = self.shared.layout.size
        return shared + -shared % ALIGN, self.own.layout.size


def plan_part(tree: Any, root: str, part: int, parts: int) -> tuple[PartPlan, tuple[list[Any], list[Any]]]:
    """Lay out a tree of which this rank writes one of ``parts`` parts. Return the layout, and its (arrays, scalars)."""
    scalars: list[Any] = []
    skeleton, leaves = flatten(tree, root, scalars)
    specs = [spec_of(path, leaf) for path, leaf in leaves]
    owner = partition({s.path: s.size for s in specs}, parts)
    indices = tuple(i for i, s in enumerate(specs) if owner[s.path] == part)
    chosen = tuple(specs[i] for i in indices)
    text = f'{{"skeleton":{json.dumps(skeleton)},"leaves":{json.dumps(spec_json(specs))}'
    arrays = [leaf for _, leaf in leaves]
    return PartPlan(Outline(skeleton, arrays), indices, chosen, lay_out(chosen), text), (arrays, scalars)


def nothing_shared() -> tuple[bytes, bytes]:
    """Return the arrays and the description of an empty shared part."""
    part, (_, scalars) = plan_part({}, "shared", 0, 1)
    image = part.layout.prefix + bytes(-part.layout.size % ALIGN)
    return image, block_sums(memoryview(image)) + part.describe(scalars)
