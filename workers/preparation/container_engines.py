"""The command lines of Podman, Docker and Apptainer, and the variables to hide from them. PURE.

A container replaces only the files. It shares processes, network and shared memory with its node,
so the agent watches it like any rank.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePath

from keepstep.system.accelerators.vendors import GPU_VARIABLES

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
_SHARE_WITH_HOST = (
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
    ``options``: those that the operator adds.
    ``user``: the uid, the gid and further groups.
    ``limits``: resource limits, such as "nofile=1:2".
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

        ``mounts``: the node's paths that it sees at the same place, and whether each is writable.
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
        # Sorted by destination, a folder comes before the mounts inside it.
        options = [f"{bind}={binds[destination]}" for destination in sorted(binds)]
        options += [option for device in devices for option in _DEVICES[self.name][device]]
        if self.name == APPTAINER:
            fixed_options = ["--cleanenv", "--no-privs", "--no-mount=home,cwd", "--pwd=/"]
            return [
                self.program,
                "--silent",
                "exec",
                *fixed_options,
                *options,
                *self.options,
                image,
                python,
            ]
        # Podman's root is the user who starts it.
        uid, gid, *groups = (0, 0) if self.name == PODMAN else self.user
        options += [
            f"--user={uid}:{gid}",
            *(f"--group-add={group}" for group in groups),
            *(f"--ulimit={limit}" for limit in self.limits),
        ]
        # Otherwise a script could write outside of the mounts, and silently lose that file.
        options += ["--read-only", "--tmpfs=/tmp:exec"]
        fixed_options = [
            "--rm",
            "--pull=never",
            "--no-healthcheck",
            "--label=keepstep",
            "--workdir=/",
            f"--entrypoint={python}",
        ]
        return [
            self.program,
            "run",
            *fixed_options,
            *_SHARE_WITH_HOST,
            *options,
            *self.options,
            image,
        ]


def hidden_variables(
    node_variables: Mapping[str, str],
    image_names: Collection[str],
    job_names: Collection[str],
    mounts: Collection[str],
) -> dict[str, str]:
    """Return the node's variables that a container must not get.

    Such a variable would override one that the image sets (``image_names``), is a search path, or
    names a path outside of the container's ``mounts``. The job's own variables (``job_names``), the
    GPU variables and TMPDIR always pass.
    """

    def is_hidden(name: str, value: str) -> bool:
        is_unseen_path = value.startswith("/") and not any(
            PurePath(value).is_relative_to(mount) for mount in mounts
        )
        return name in image_names or name in _SEARCH_PATHS or is_unseen_path

    return {
        name: value
        for name, value in node_variables.items()
        if name not in (*job_names, *GPU_VARIABLES, "TMPDIR") and is_hidden(name, value)
    }


def with_registry(name: str) -> str:
    """Return the name as Docker reads it. Podman would refuse a short name, or ask."""
    first, slash, _ = name.partition("/")
    begins_with_host = slash and (first == "localhost" or "." in first or ":" in first)
    return name if begins_with_host else f"docker.io/{name}"


def select_digests(name: str, references: Sequence[str]) -> list[str]:
    """Return those of an image's ``references`` that are in the same repository as ``name``."""

    def repository(reference: str) -> str:
        without_tag_and_digest = re.sub(r"(:[^/@]+)?(@.*)?$", "", with_registry(reference), count=1)
        return without_tag_and_digest.replace("docker.io/library/", "docker.io/")

    return [reference for reference in references if repository(reference) == repository(name)]


def is_image_missing(output: str) -> bool:
    """Whether a pull failed because the registry has no such image for us.

    Registries answer alike for private and unknown ones.
    """
    return _MISSING.search(output) is not None
