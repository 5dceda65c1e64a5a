"""Words the warnings about state that is not saved. PURE."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from keepstep.diagnostics.object_walk import CandidateKind, StateCandidate
from keepstep.state import arrays

OPTIMIZER = (
    "An optimizer ({type}) trained step {step} but is not saved, "
    "so a restart loses its state. It is {path}. "
)
CHANGES = "{what} changes during training but is not saved, so a restart sets it back. "
DATA = (
    "The training data comes from {path} ({type}), but its position is not saved, "
    "so a restart repeats some samples and skips others. "
)

PASS = "Pass it to run.restore or to the KeepStep callback"
REPLACES = (
    f"{PASS}. If it replaces another optimizer, pass it to run.step once, under the old one's name"
)
TREE = (
    "Restore it with `{name} = run.restore({name}={name}, ...).{name}`, "
    "and pass it to each step: `run.step({name}={name})`"
)
OR_STEPS = ". If it only counts steps, use run.steps instead"
INSIDE = (
    "Add it to the state_dict of {part}: as a persistent buffer, with get_extra_state, "
    "or through a part of your own that has state_dict and load_state_dict"
)
WRAPPED = (
    "Pass run.restore an object whose state_dict and load_state_dict cover the optimizer's state "
    "and its master weights"
)
OBJECT = "Pass run.restore an object whose state_dict and load_state_dict save and restore it"
BATCHES = "Pass it to run.restore"
LOADER = "Use keepstep.data.Batches or torchdata's StatefulDataLoader, and pass it to run.restore"


def build_warnings(
    lost: Iterable[StateCandidate], parts: dict[str, Any], step: int
) -> Iterator[tuple[str, str]]:
    """Yield (key, text) for each thing that the user has to fix, optimizers first."""
    groups: dict[str, list[StateCandidate]] = {}
    named: set[int] = set()
    for found in sorted(
        lost,
        key=lambda found: (
            found.kind is not CandidateKind.OPTIMIZER,
            "param_groups" in found.place.path,
        ),
    ):
        if found.kind is CandidateKind.NUMBER or id(found.value) not in named:
            named.add(id(found.value))
            # All layers of a model may have the same problem.
            groups.setdefault(re.sub(r"\[\d+\]", "[]", found.place.holder), []).append(found)
    for key, (first, *others) in groups.items():
        facts = {"path": first.place.path, "type": type(first.value).__name__, "step": step}
        if first.kind is CandidateKind.OPTIMIZER:
            yield (
                key,
                OPTIMIZER.format(**facts)
                + (
                    REPLACES
                    if first.place.variable or _has_only_parameters(first.value)
                    else WRAPPED
                ),
            )
        elif first.kind is CandidateKind.DATA:
            yield (
                key,
                DATA.format(**facts) + (BATCHES if hasattr(first.value, "state_dict") else LOADER),
            )
        else:
            what = first.place.path + (
                f" (and {len(others)} more in {first.place.holder})" if others else ""
            )
            yield key, CHANGES.format(what=what) + _suggest_remedy(first, parts)


def _suggest_remedy(found: StateCandidate, parts: dict[str, Any]) -> str:
    place = found.place
    if found.kind in (CandidateKind.GENERATOR, CandidateKind.STATEFUL):
        return PASS
    part = re.split(r"[.\[]", place.path)[0]
    if not place.variable and part in parts and not is_tree(parts[part]):
        return (
            WRAPPED
            if place.library and found.kind is CandidateKind.WEIGHT and "optimizer" in place.path
            else INSIDE.format(part=part)
        )
    if place.holder == part and "." not in re.sub(r"\[.*?\]", "", place.path):
        return TREE.format(name=part) + (OR_STEPS if isinstance(found.value, int) else "")
    return (
        f"Pass {place.holder} to run.restore or to the KeepStep callback"
        if place.holder != place.path
        else OBJECT
    )


def _has_only_parameters(optimizer: Any) -> bool:
    weights = (
        weight for group in getattr(optimizer, "param_groups", ()) for weight in group["params"]
    )
    return all(arrays.isinstance_by_name(weight, "torch.nn.Parameter") for weight in weights)


def is_tree(part: Any) -> bool:
    """Whether ``run.restore`` returns a new object for this part."""
    return isinstance(part, dict | list | tuple | int | float) or (
        arrays.is_array(part) and not arrays.is_variable(part)
    )
