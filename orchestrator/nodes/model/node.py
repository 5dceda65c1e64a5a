"""A node as the cluster shows it, its name, and the labels by which a job accepts it. PURE.

The name alone identifies a machine: addresses change, and containers hide or copy the machine id.
Names appear in routes, commands and file names. The GPU type is one of the labels.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from itertools import pairwise
from typing import Any

HEAD = "head"  # reserved for Ray's head, if it runs no jobs
MAX_LENGTH = 200  # leaves space for a suffix in a file name
NAME_RULE = (
    f"Use up to {MAX_LENGTH} letters, digits, dots, hyphens and underscores, "
    "and start with a letter or digit"
)


def is_valid_name(name: str) -> bool:
    return len(name) <= MAX_LENGTH and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", name) is not None


def name_of_host(host: str) -> str | None:
    """Return the node name for a host name; None if it does not tell machines apart."""
    # The kernel's default is "(none)".
    if host.partition(".")[0].lower() in ("localhost", "(none)"):
        return None
    name = re.sub(r"[^A-Za-z0-9._-]+", "-", host).strip("._-")
    return _avoid_head(name[:MAX_LENGTH]) or None


def name_of_raylet(raw: Mapping[str, Any]) -> str:
    """Return the node's name for an entry of ``ray.nodes()``.

    ``HEAD`` is reserved for a Ray head that runs no jobs. Any other node gets the name that it was
    started with, or else its host name.
    """
    given = str(raw["NodeName"])
    address = str(raw["NodeManagerAddress"])
    # Ray gives its head this resource. A head without cores runs no jobs.
    if "node:__internal_head__" in raw["Resources"] and not raw["Resources"].get("CPU"):
        return HEAD
    # No name was chosen: this is the default of `ray start`.
    if given in ("", address):
        return name_of_host(raw["NodeManagerHostname"]) or address
    return _avoid_head(given)


def _avoid_head(name: str) -> str:
    """Return the name, or a variant of it if it is the one that is reserved for Ray's head."""
    return f"{HEAD}-node" if name == HEAD else name


GPU_TYPE = "gpu_type"  # an operator's label, which wins over Ray's
RAY_GPU_TYPE = "ray.io/accelerator-type"  # Ray's name for the GPUs that it finds
# Ray drops some of them from its names.
BRANDS = frozenset({"nvidia", "tesla", "geforce", "amd", "instinct"})

NodeLabels = Mapping[str, str]


def get_label(labels: NodeLabels, name: str) -> str:
    """Return the value of a node's label; empty if it has none."""
    if name == GPU_TYPE:  # an operator's label wins over Ray's
        return labels.get(name) or labels.get(RAY_GPU_TYPE, "")
    return labels.get(name) or ""


@lru_cache(maxsize=4096)
def matches_gpu_type(wanted: str, reported: str) -> bool:
    """Return whether each word of ``wanted`` is a whole word of ``reported``, in any case.

    RTX4090 also names RTX 4090.
    """
    wanted_words = set(_split_words(wanted))
    # A brand counts only if it is the whole name, because Ray drops some brands.
    required_words = (wanted_words - BRANDS) or wanted_words
    reported_words = _split_words(reported)
    joined_neighbors = map("".join, pairwise(reported_words))
    return required_words <= {*reported_words, *joined_neighbors}


def _split_words(name: str) -> list[str]:
    return re.findall(r"[a-z0-9]+", name.lower())


@dataclass(frozen=True)
class NodeSelector:
    """The labels that a job requires of its nodes.

    A node must have one of ``gpu_types``, if any are given, and one of the values of each entry in
    ``labels``. All nodes of the job must agree in the labels that ``same`` names.
    """

    gpu_types: tuple[str, ...] = ()
    labels: tuple[tuple[str, frozenset[str]], ...] = ()
    same: tuple[str, ...] = ()

    @property
    def label_names(self) -> list[str]:
        """The names of the labels that this selector looks at, each once."""
        names = [GPU_TYPE] if self.gpu_types else []
        names += [name for name, _ in self.labels]
        names += self.same
        return list(dict.fromkeys(names))

    def allows(self, name: str, value: str) -> bool:
        """Return whether a node may have this ``value`` of a label. Empty: it lacks the label."""
        # ``labels`` may have several entries for one name, and the value must be in each of them.
        if self.labels and any(
            name == other and value not in values for other, values in self.labels
        ):
            return False
        if name == GPU_TYPE:  # GPUs of unknown type count as one type
            return not self.gpu_types or any(
                matches_gpu_type(wanted, value) for wanted in self.gpu_types
            )
        # A node must have each label in which the job's nodes must agree.
        return bool(value) or name not in self.same

    def allows_gpu(self, gpu_type: str) -> bool:
        return self.allows(GPU_TYPE, gpu_type)

    def accepts(self, labels: NodeLabels) -> bool:
        return all(self.allows(name, get_label(labels, name)) for name in self.label_names)

    def agreeing_with(self, held: Sequence[NodeLabels]) -> NodeSelector:
        """Return the selector for more nodes of a job that holds nodes with these labels.

        For each label in ``same``, the new nodes must have a value that the ``held`` ones have.
        """
        agreed = tuple(
            (name, frozenset(get_label(labels, name) for labels in held))
            for name in self.same
            if held
        )
        return replace(self, labels=self.labels + agreed)

    def only_gpu_types(self, gpu_types: frozenset[str]) -> NodeSelector:
        """Return the selector for those of its nodes that report one of these types."""
        return replace(self, labels=(*self.labels, (GPU_TYPE, gpu_types)))

    def choices(self) -> tuple[NodeSelector, ...]:
        """Return the selectors to try in turn.

        Even a job that may mix GPU types prefers one, because its slowest GPU sets the pace.
        """
        may_mix_types = self.gpu_types and GPU_TYPE not in self.same
        if not may_mix_types:
            return (self,)
        with_one_type = replace(self, same=(*self.same, GPU_TYPE))
        return with_one_type, self

    def in_words(self) -> str:
        """Describe it for a message: ", GPU type H100, label pool=spot, the same rack"."""
        parts = [f"GPU type {' or '.join(self.gpu_types)}"] if self.gpu_types else []
        parts += [f"label {name}={' or '.join(sorted(values))}" for name, values in self.labels]
        parts += [f"the same {name}" for name in self.same if name != GPU_TYPE]
        return "".join(f", {part}" for part in parts)


class NodeState(StrEnum):
    READY = "READY"
    UNREACHABLE = "UNREACHABLE"


class DesiredNodeState(StrEnum):
    """What an operator, or KeepStep itself, wants a node to do."""

    SCHEDULABLE = "schedulable"
    CORDONED = "cordoned"  # takes no new jobs
    DRAINING = "draining"  # takes no new jobs, and its jobs move to other nodes


@dataclass(frozen=True)
class Node:
    """A node as Ray lists it.

    Those of one ``name`` are the workers of one machine. ``free_*``: resources that Ray has not
    assigned.
    """

    id: str  # Ray node id, hex
    name: str
    address: str
    state: NodeState
    cpus: float
    gpus: int
    memory_gb: float
    free_cpus: float
    free_gpus: float
    free_memory_gb: float
    head: bool = False
    conditions: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)
    desired: DesiredNodeState = DesiredNodeState.SCHEDULABLE
    deadline: float | None = None  # of a drain: the machine goes away then, Unix seconds
    shuts_down: bool = False  # its main process has got SIGTERM
    stopped_ids: tuple[str, ...] = ()  # of the earlier nodes of its name that shut down in this way
    # Only in a node's record:
    siblings: tuple[Node, ...] = ()  # the machine's other living workers

    @property
    def is_server(self) -> bool:
        """Whether it only serves Ray's head or a server of KeepStep.

        People never see these as nodes.
        """
        return self.cpus <= 0 and bool(self.id)  # a damaged record has neither

    @property
    def gpu_type(self) -> str | None:
        return (get_label(self.labels, GPU_TYPE) or None) if self.gpus else None
