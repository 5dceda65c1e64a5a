"""Words the warnings about state that is not saved. PURE.

A *part* is an object that the script passes to ``run.restore``. A *candidate* is an object that may
be state. Its ``location`` has its ``path``, such as "model.layers[0].scale", and its ``holder``:
the start of that path that the user could pass as a part. ``location.variable`` names the script's
variable at which the path starts, and is empty if the path starts at a part.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from keepstep.diagnostics.object_walk import CandidateKind, StateCandidate
from keepstep.state import arrays

# Problems. Each warning is one of these, followed by a remedy.
UNSAVED_OPTIMIZER = (
    "An optimizer ({type}) trained step {step} but is not saved, "
    "so a restart loses its state. It is {path}. "
)
UNSAVED_VALUE = "{what} changes during training but is not saved, so a restart sets it back. "
UNSAVED_POSITION = (
    "The training data comes from {path} ({type}), but its position is not saved, "
    "so a restart repeats some samples and skips others. "
)

# Remedies.
PASS_AS_PART = "Pass it to run.restore or to the KeepStep callback"
PASS_OPTIMIZER = (
    f"{PASS_AS_PART}. "
    "If it replaces another optimizer, pass it to run.step once, under the old one's name"
)
RESTORE_TREE = (
    "Restore it with `{name} = run.restore({name}={name}, ...).{name}`, "
    "and pass it to each step: `run.step({name}={name})`"
)
OR_USE_RUN_STEPS = ". If it only counts steps, use run.steps instead"
ADD_TO_STATE_DICT = (
    "Add it to the state_dict of {part}: as a persistent buffer, with get_extra_state, "
    "or through a part of your own that has state_dict and load_state_dict"
)
COVER_MASTER_WEIGHTS = (
    "Pass run.restore an object whose state_dict and load_state_dict cover the optimizer's state "
    "and its master weights"
)
WRAP_IN_OBJECT = (
    "Pass run.restore an object whose state_dict and load_state_dict save and restore it"
)
PASS_DATA = "Pass it to run.restore"
USE_STATEFUL_LOADER = (
    "Use keepstep.data.Batches or torchdata's StatefulDataLoader, and pass it to run.restore"
)


def build_warnings(
    lost: Iterable[StateCandidate], parts: dict[str, Any], step: int
) -> Iterator[tuple[str, str]]:
    """Yield (key, text) for each thing that the user has to fix, optimizers first.

    ``lost`` has the objects that a restart would lose. The key identifies the warning.
    """
    for key, (first, *others) in _group_by_holder(lost).items():
        location = first.location
        facts = {"path": location.path, "type": type(first.value).__name__, "step": step}
        if first.kind is CandidateKind.OPTIMIZER:
            problem = UNSAVED_OPTIMIZER.format(**facts)
            # An optimizer may lie inside a part, and train plain tensors instead of Parameters.
            # Those tensors are master weights, which passing only the optimizer would not save.
            can_be_passed = location.variable or _has_only_parameters(first.value)
            remedy = PASS_OPTIMIZER if can_be_passed else COVER_MASTER_WEIGHTS
        elif first.kind is CandidateKind.DATA:
            problem = UNSAVED_POSITION.format(**facts)
            remedy = PASS_DATA if hasattr(first.value, "state_dict") else USE_STATEFUL_LOADER
        else:
            subject = location.path
            if others:
                subject += f" (and {len(others)} more in {location.holder})"
            problem = UNSAVED_VALUE.format(what=subject)
            remedy = _suggest_remedy(first, parts)
        yield key, problem + remedy


def _group_by_holder(lost: Iterable[StateCandidate]) -> dict[str, list[StateCandidate]]:
    """Group the objects by their holder, so that each holder gets one warning.

    An object may be reachable by several paths. It is listed only once, under the path that
    ``priority`` puts first.
    """

    def priority(candidate: StateCandidate) -> tuple[bool, bool]:
        """Put optimizers first, and paths that lead through an optimizer's groups last."""
        return (
            candidate.kind is not CandidateKind.OPTIMIZER,
            "param_groups" in candidate.location.path,
        )

    groups: dict[str, list[StateCandidate]] = {}
    listed_ids: set[int] = set()
    for candidate in sorted(lost, key=priority):
        # Equal numbers can be one object, so their ids mean nothing.
        if candidate.kind is CandidateKind.NUMBER or id(candidate.value) not in listed_ids:
            listed_ids.add(id(candidate.value))
            # All layers of a model may have the same problem, so drop the indices.
            holder = re.sub(r"\[\d+\]", "[]", candidate.location.holder)
            groups.setdefault(holder, []).append(candidate)
    return groups


def _suggest_remedy(candidate: StateCandidate, parts: dict[str, Any]) -> str:
    """Return how the user can save a lost object that is neither an optimizer nor data.

    The remedy depends on where the object is: inside a part, in a plain variable, or in an
    attribute of an object that is not a part.
    """
    location = candidate.location
    if candidate.kind in (CandidateKind.GENERATOR, CandidateKind.STATEFUL):
        return PASS_AS_PART

    root_name = re.split(r"[.\[]", location.path)[0]  # "model" in "model.layers[0].scale"
    # A part that is a plain tree, such as a dict, has no state_dict to which the user could add the
    # object.
    is_inside_part = not location.variable and root_name in parts and not is_tree(parts[root_name])
    if is_inside_part:
        is_master_weight = (
            location.is_from_library
            and candidate.kind is CandidateKind.WEIGHT
            and "optimizer" in location.path
        )
        if is_master_weight:
            return COVER_MASTER_WEIGHTS
        return ADD_TO_STATE_DICT.format(part=root_name)

    # A variable that holds the value itself, or in lists and dicts, can be passed as a plain tree.
    # Remove the subscripts first, because a key may contain a dot.
    path_has_attribute = "." in re.sub(r"\[.*?\]", "", location.path)
    if location.holder == root_name and not path_has_attribute:
        remedy = RESTORE_TREE.format(name=root_name)
        if isinstance(candidate.value, int):
            remedy += OR_USE_RUN_STEPS
        return remedy

    # Suggest the object that holds the value. If the value is its own holder, the user must wrap
    # it.
    if location.holder != location.path:
        return f"Pass {location.holder} to run.restore or to the KeepStep callback"
    return WRAP_IN_OBJECT


def _has_only_parameters(optimizer: Any) -> bool:
    """Whether the optimizer trains only ``Parameter`` objects, and no plain tensors as masters."""
    weights = (
        weight for group in getattr(optimizer, "param_groups", ()) for weight in group["params"]
    )
    return all(arrays.isinstance_by_name(weight, "torch.nn.Parameter") for weight in weights)


def is_tree(part: Any) -> bool:
    """Whether this part is a plain value, for which ``run.restore`` returns a new object."""
    return isinstance(part, dict | list | tuple | int | float) or (
        arrays.is_array(part) and not arrays.is_variable(part)
    )
