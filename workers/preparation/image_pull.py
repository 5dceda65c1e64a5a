"""Gets a job's image onto the node.

A tag may move to another image while a job runs. So the first node writes a *pin*, ``image.json``
in the job's folder, which decides the image for all nodes and attempts.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.node_files import open_job_file
from workers.preparation.container_engines import (
    APPTAINER,
    ContainerEngine,
    is_image_missing,
    select_digests,
    with_registry,
)
from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob
from workers.storage.folders import open_folder, read_small_file

PIN = "image.json"
SIF_HEADER_BYTES = 1 << 16  # it has a random id for each build, and the size and time of each part


@dataclass(frozen=True)
class ImagePin:
    """The exact image that all nodes and attempts of a job use.

    ``name``: as in the spec.
    ``id``: identifies its content.
    ``digests``: references by which a registry may have that content.
    """

    name: str
    id: str
    digests: list[str]


@dataclass(frozen=True)
class ImagePuller:
    """Gets images onto this node with its container engine.

    ``env``: the variables for the engine. Methods raise CannotPrepare, OSError, errors of storage.
    """

    preparation: PreparationContext
    engine: ContainerEngine
    env: Mapping[str, str]

    def ensure_job_image(self, name: str) -> tuple[str, str]:
        """Get the job's image. Return what the engine calls it, and the id of its content.

        The first node to get here pins the image for all. A retry keeps the pin of its parent.
        """
        spec = self.preparation.spec
        pin = _read_pin(spec.storage_url)
        if pin is None:
            parent_url = self.preparation.find_parent_url()
            parent_pin = None if parent_url is None else _read_pin(parent_url)
            if parent_pin is not None and parent_pin.name == name:
                pin = parent_pin
            else:
                pin = self._pin_newest(name)
            open_folder(spec.storage_url).create(PIN, json.dumps(vars(pin)).encode())
            pin = _read_pin(spec.storage_url)  # another node may have been faster
            assert pin is not None
        self.preparation.log(f"the image is {(pin.digests or [pin.id])[0]}")
        if self.engine.name == APPTAINER:
            return self._ensure_sif_file(pin), pin.id
        image_id = self._ensure_in_engine(pin)
        return image_id, image_id

    def _pin_newest(self, name: str) -> ImagePin:
        """Return a pin for what ``name`` means now. If a pull fails, use the node's own copy."""
        if name.startswith("/"):  # a .sif file of Apptainer
            return ImagePin(name, _identify_sif_file(name), [])
        if self.engine.name == APPTAINER:
            if "@" not in name:
                raise UnusableJob(
                    f"runtime.image: this node uses Apptainer, which cannot keep the tag {name} "
                    "the same for the whole job; "
                    "write NAME@sha256:DIGEST, or the path of a .sif file"
                )
            without_tag = re.sub(r":[^/@]+@", "@", name)  # Apptainer refuses a tag beside a digest
            return ImagePin(name, id=name.partition("@")[2], digests=[without_tag])
        # A digest never changes its meaning, so a local image needs no pull.
        if "@" in name and (pin := self._inspect(name, with_registry(name))):
            return pin
        pull_error = self._pull(name)
        # An image that was built on the node may have no registry in its name.
        pin = self._inspect(name, name if pull_error else with_registry(name))
        if pin is None:
            raise pull_error or CannotPrepare(
                f"runtime.image: {self.engine.name} lost {name} right after it pulled it"
            )
        if pull_error:
            self.preparation.log(f"{name} was not pulled, so the job uses the node's own copy")
        return pin

    def _ensure_in_engine(self, pin: ImagePin) -> str:
        """Return the id of the pinned image, and pull it if necessary."""
        # The node may already have the image, under its id or under a registry's digest.
        for reference in (pin.id, *pin.digests):
            image = self._inspect(pin.name, reference)
            if image:
                return image.id
        problems = []
        for reference in pin.digests:
            problem = self._pull(reference)
            if problem is not None:
                problems.append(problem)
            elif image := self._inspect(pin.name, reference):
                return image.id
        for problem in problems:
            # UnusableJob means that the registry lacks the image. Any other error may be an outage
            # of the registry, so raise that one instead of blaming the job.
            if not isinstance(problem, UnusableJob):
                raise problem
        raise UnusableJob(
            f"runtime.image: the job started with {pin.name} as {pin.id[:19]}, "
            "which neither this node nor a registry has. "
            f"Push that image, or delete {PIN} in the job's folder and retry the job"
        )

    def _inspect(self, name: str, reference: str) -> ImagePin | None:
        """Return a pin named ``name`` for the engine's image ``reference``; None if it lacks it."""
        code, output = self._run_engine(
            "image", "inspect", "--format", "{{.Id}} {{json .RepoDigests}}", reference, quiet=True
        )
        if code != 0:
            if re.search(r"(?i)no such image|image not known", output):
                return None
            raise CannotPrepare(
                f"runtime.image: {self.engine.name} does not work on this node: "
                f"{_last_output_line(code, output)}"
            )
        content, digests = output.splitlines()[-1].split(" ", 1)
        return ImagePin(
            name,
            f"sha256:{content.removeprefix('sha256:')}",
            select_digests(name, json.loads(digests) or []),
        )

    def _pull(self, reference: str, *sif_arguments: str) -> CannotPrepare | None:
        """Pull an image. Return the error instead of raising it, and None on success.

        ``sif_arguments``: only for Apptainer, its options and the file to write.
        """
        if reference.startswith("localhost/"):  # Podman's name for images that have no registry
            return UnusableJob(
                f"runtime.image: this node has no image {reference}; "
                "build it on all nodes, or push it to a registry"
            )
        self.preparation.begin("pulling its image")
        scheme = "docker://" if sif_arguments else ""
        code, output = self._run_engine("pull", *sif_arguments, scheme + with_registry(reference))
        if code == 0:
            return None
        last_line = _last_output_line(code, output)
        if is_image_missing(last_line):
            return UnusableJob(
                f"runtime.image: cannot pull {reference}: {last_line}. "
                "Check the name, and that the nodes are logged in"
            )
        return CannotPrepare(f"runtime.image: cannot pull {reference}: {last_line}")

    def _ensure_sif_file(self, pin: ImagePin) -> str:
        """Return the path of the pinned image for Apptainer. Pull it if the cache lacks it."""
        # The job names a .sif file, so there is nothing to pull. Check that it is unchanged.
        if pin.name.startswith("/"):
            if _identify_sif_file(pin.name) != pin.id:
                raise UnusableJob(
                    f"runtime.image: {pin.name} is not the file with which the job started. "
                    f"Put that file back, or delete {PIN} in the job's folder and retry the job"
                )
            return pin.name

        def pull(folder: Path) -> None:
            # This error stays if the pin has no digest to try.
            problem: CannotPrepare | None = UnusableJob(
                f"runtime.image: no registry has {pin.name}; push it to one"
            )
            for reference in pin.digests:
                problem = self._pull(reference, "--disable-cache", str(folder / "image.sif"))
                if problem is None:
                    return
            assert problem is not None
            raise problem

        # The node's cache calls ``pull`` if it lacks the image. ``keep`` then holds the entry for
        # as long as the job is on this node.
        entry = self.preparation.use_cache_entry(f"sif-{pin.id[-32:]}", "its image", pull)
        return str(self.preparation.keep(entry) / "image.sif")

    def _run_engine(self, *arguments: str, quiet: bool = False) -> tuple[int, str]:
        return self.preparation.run(
            [self.engine.program, *arguments], self.preparation.tmp, self.env, quiet=quiet
        )


def _last_output_line(code: int, output: str) -> str:
    return output.strip().rpartition("\n")[2][-1000:] or f"exit code {code}"


def _read_pin(storage_url: str) -> ImagePin | None:
    try:
        with contextlib.suppress(FileNotFoundError):
            return ImagePin(**json.loads(read_small_file(open_folder(storage_url), PIN)))
    except (TypeError, ValueError) as error:
        raise UnusableJob(
            f"cannot read {storage_url}/{PIN}: {error}; delete it to choose the image again"
        ) from error
    return None


def _identify_sif_file(path: str) -> str:
    """Return an id for the content of an Apptainer image file. Raises UnusableJob.

    Hashing its header is enough, because the header has a random id for each build.
    """
    try:
        with open(os.path.realpath(path), "rb", opener=open_job_file) as file:
            return f"sif:{hashlib.sha256(file.read(SIF_HEADER_BYTES)).hexdigest()}"
    except (FileNotFoundError, PermissionError) as error:
        raise UnusableJob(
            f"runtime.image: cannot read {path} on this node: {error.strerror}; "
            "name a file that all nodes see"
        ) from error
