"""The nodes into which release 0.3 packed long lists."""

from __future__ import annotations

from typing import Any

from keepstep.state.parts import list_values, rebuild_container, require_list
from keepstep.state.tree import is_array, is_torch_tensor

STACKED = "keepstep:stacked"  # ``{STACKED: an array with one row for each entry}``
NUMBERS = "keepstep:numbers"  # the same for numbers of Python
# ``{COLUMNS: a container like each entry, with a list in each field, "padding": a list of that
# length}``.
COLUMNS = "keepstep:columns"
GROUPS = "keepstep:groups"  # ``{GROUPS: lists of similar entries, "order": each entry's list}``


def unpack_list(node: dict[Any, Any]) -> Any:
    """Return the list that a node stands for. Its children are unpacked already."""
    # One list for each field, which we zip back into entries.
    if COLUMNS in node:
        columns = map(require_list, list_values(node[COLUMNS]))
        # The padding has one saved byte for each entry. Without it, a small forged checkpoint could
        # nest columns, and so create any number of containers.
        padding = require_list(node["padding"])
        rows = zip(padding, *columns, strict=True)
        return [rebuild_container(node[COLUMNS], fields) for _, *fields in rows]
    # "order" says from which of the lists each entry comes.
    if GROUPS in node:
        groups = [iter(require_list(group)) for group in require_list(node[GROUPS])]
        return [next(groups[number]) for number in require_list(node["order"])]
    # One array, with a row or a number for each entry.
    array = node[STACKED if STACKED in node else NUMBERS]
    if (
        not is_array(array, type(array))
        or not array.nbytes
        or (NUMBERS in node and array.ndim != 1)
    ):
        raise ValueError("a column has the wrong type or shape")
    if NUMBERS in node:
        return array.tolist()
    # A view would keep all rows in memory.
    return [row.clone() if is_torch_tensor(row) else row.copy() for row in array]
