"""The command lines of Podman, Docker and Apptainer, and the variables that a container must not
get.

PURE. A container replaces only the files. It shares processes, network and shared memory with its
node, so the agent watches it like any rank.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath

from keepstep.accelerators.confinement import GPU_VARIABLES

PODMAN, DOCKER, APPTAINER = ENGINES = ("podman", "docker", "apptainer")
# Variables of the node.
ENGINE = "KEEPSTEP_CONTAINER_ENGINE"
OPTIONS = "KEEPSTEP_CONTAINER_OPTIONS"
NVIDIA = "nvidia"
AMD = "amd"
INFINIBAND = "infiniband"
_AMD_DEVICES = ("--device=/dev/kfd", "--device=/dev/dri")
_DEVICES: dict[str, dict[str, tuple[str, ...]]] = {
    PODMAN: {
        NVIDIA: ("--device=nvidia.com/gpu=all",),
        AMD: _AMD_DEVICES,
        INFINIBAND: ("--device=/dev/infiniband",),
    },
    DOCKER: {NVIDIA: ("--gpus=all",), AMD: _AMD_DEVICES, INFINIBAND: ("--device=/dev/infiniband",)},
    APPTAINER: {NVIDIA: ("--nv",), AMD: ("--rocm",), INFINIBAND: ()},
}
_SHARED = (
    "--network=host",
    "--pid=host",
    "--ipc=host",
    "--uts=host",
    "--pids-limit=-1",
    "--security-opt=label=disable",
)
# They need not begin with a slash.
_SEARCH_PATHS = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "LD_PRELOAD")
_MISSING = re.compile(
    r"manifest[ _]unknown|name[ _]unknown|: not found|no image found in"
    r"|no matching manifest|invalid reference"
    r"|access denied|access to the resource is denied|unauthorized|authentication required",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class ContainerEngine:
    """Builds the command lines of Podman, Docker or Apptainer.

    ``name``: one of ENGINES.
    ``options``: the operator's. ``user``: uid, gid and further groups. ``limits``: such as
    "nofile=1:2".
    """

    name: str
    program: str
    options: Sequence[str]
    user: Sequence[int]
    limits: Sequence[str]

    def command(
        self,
        image: str,
        python: str,
        mounts: Mapping[str, bool],
        devices: Sequence[str],
        inputs: Mapping[str, str],
    ) -> list[str]:
        """Return the command that starts ``python`` in a new container.

        ``mounts``: whether each of the node's paths is writable.

        ``inputs``: the node's path for each read-only destination.
        The container sees all GPUs. As outside, the job's variables choose among them.
        """
        bind = "--bind" if self.name == APPTAINER else "--volume"
        binds = {
            destination: f"{source}:{destination}:ro" for destination, source in inputs.items()
        }
        binds |= {
            path: f"{path}:{path}:{'rw' if writable else 'ro'}" for path, writable in mounts.items()
        }
        options = [f"{bind}={binds[destination]}" for destination in sorted(binds)]
        options += [option for device in devices for option in _DEVICES[self.name][device]]
        if self.name == APPTAINER:
            own = ["--cleanenv", "--no-privs", "--no-mount=home,cwd", "--pwd=/"]
            return [self.program, "--silent", "exec", *own, *options, *self.options, image, python]
        # Podman's root is the user who starts it.
        uid, gid, *groups = (0, 0) if self.name == PODMAN else self.user
        options += [
            f"--user={uid}:{gid}",
            *(f"--group-add={group}" for group in groups),
            *(f"--ulimit={one}" for one in self.limits),
        ]
        # Else a file outside of the mounts would be lost in silence.
        options += ["--read-only", "--tmpfs=/tmp:exec"]
        own = [
            "--rm",
            "--pull=never",
            "--no-healthcheck",
            "--label=keepstep",
            "--workdir=/",
            f"--entrypoint={python}",
        ]
        return [self.program, "run", *own, *_SHARED, *options, *self.options, image]


def hidden_variables(
    node: Mapping[str, str],
    of_image: Collection[str],
    of_job: Collection[str],
    mounts: Collection[str],
) -> dict[str, str]:
    """Return the node's variables that would hide one of the image, or that name a path which the
    container does not see.
    """

    def is_hidden(name: str, value: str) -> bool:
        unseen = value.startswith("/") and not any(
            PurePath(value).is_relative_to(mount) for mount in mounts
        )
        return name in of_image or name in _SEARCH_PATHS or unseen

    return {
        name: value
        for name, value in node.items()
        if name not in (*of_job, *GPU_VARIABLES, "TMPDIR") and is_hidden(name, value)
    }


def with_registry(name: str) -> str:
    """Return the name as Docker reads it. Podman would refuse a short name, or ask."""
    first, slash, _ = name.partition("/")
    return (
        name
        if slash and (first == "localhost" or "." in first or ":" in first)
        else f"docker.io/{name}"
    )


def select_digests(name: str, known: Sequence[str]) -> list[str]:
    """Return the image's references by digest in the repository of ``name``.

    ``known``: in all its repositories.
    """

    def repository(reference: str) -> str:
        return re.sub(r"(:[^/@]+)?(@.*)?$", "", with_registry(reference), count=1).replace(
            "docker.io/library/", "docker.io/"
        )

    return [reference for reference in known if repository(reference) == repository(name)]


def is_image_missing(output: str) -> bool:
    """Whether a pull failed because the registry has no such image for us.

    Registries answer alike for private and unknown ones.
    """
    return _MISSING.search(output) is not None
