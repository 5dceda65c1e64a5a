"""Adds what the trainers' callbacks of releases up to 0.3 did not save yet."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from keepstep.state.model_files import current_folders

if TYPE_CHECKING:
    from keepstep.state.saved_stages import RankLocalState

# Up to 0.3, no start of persistent workers drew from the loader's generator.
WORKER_STARTS = {"training": 1, "other": 1}
_FIT_DEFAULTS = {"seed": 0, "first_epoch": 0, "epoch_length": None}


def upgrade_trainer_state(state: RankLocalState) -> None:
    """Bring one rank's state of a stage into today's form."""
    parts = state.parts
    if "data_position" in parts and "midway" in parts.get("trainer", ()):
        defaults = _find_progress_defaults(parts["trainer"], parts["data_position"])
        state.parts = {"plain_attributes": {}} | parts | {"trainer": defaults | parts["trainer"]}
    if fit := state.attached.get("fit"):
        states = [_upgrade_callbacks(each) for each in (fit["callbacks"], *fit["past"])]
        # For a finished fit, any position after its first epoch will do.
        defaults = _FIT_DEFAULTS | {"ends": [(0, 1)] * len(fit["past"])}
        fit = defaults | fit | {"callbacks": states[0], "past": states[1:]}
        state.attached = state.attached | {"fit": fit}


def _find_progress_defaults(progress: dict[str, Any], position: dict[str, Any]) -> dict[str, Any]:
    if "began_at" not in progress:  # Lightning
        return {"location": current_folders()}
    best = os.path.abspath(progress["state"].get("best_model_checkpoint") or "")
    return {"batches": position["taken"], "inherited": 0, "folders": [os.path.dirname(best), best]}


def _upgrade_callbacks(callbacks: dict[str, Any]) -> dict[str, Any]:
    return {
        name: {key: _upgrade_attribute(key, node) for key, node in attributes.items()}
        for name, attributes in callbacks.items()
    }


def _upgrade_attribute(key: str, node: Any) -> Any:
    """Convert the node of a Keras callback's attribute, if it has a form that only 0.1 wrote."""
    match node:
        case _ if not key.isidentifier():  # such as "state_dict()", which has the user's own keys
            return node
        case {"function": name}:
            return {"named": name}
        case {"variables": values}:
            return {"in_place": values}
        case {"set": list(items)}:
            return {"container": {"class": ["builtins", "set"], "values": items}}
        case {"deque": [items, maxlen]}:
            body = {"class": ["collections", "deque"], "values": items, "option": {"value": maxlen}}
            return {"container": body}
        case {"defaultdict": dict(items)}:
            pairs = [{"values": list(items)}, {"values": list(items.values())}]
            return {"in_place": {"pairs": pairs}}
    return node
