"""Gets the image of ``runtime.image`` onto the node, and prepares its containers.

A tag may move to another image while a job runs. So the first node writes a *pin*, ``image.json``
in the job's folder, which decides the image for all nodes and attempts.

The job's environment builds on the image's Python, so the image needs nothing of ours. The *engine*
is Podman, Docker or Apptainer.

    <cache>/image-<key>/python.json    what the image's Python says about itself
    <cache>/image-<key>/packages       the metadata of its packages
"""

import contextlib
import hashlib
import json
import os
import re
import resource
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import Distribution
from pathlib import Path

from uv import find_uv_bin

import keepstep
from keepstep.launcher.container import NOT_STARTED, ContainerCommand
from keepstep.protocol.node_files import open_job_file, read_job_text
from keepstep.system.accelerators.vendors import AMD, detect_vendor
from workers.contract.group_spec import RuntimeSpec
from workers.preparation import container_engines
from workers.preparation.container_engines import (
    APPTAINER,
    ENGINE,
    ENGINES,
    OPTIONS,
    ContainerEngine,
    is_image_missing,
    select_digests,
    with_registry,
)
from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob
from workers.preparation.input_mounts import list_input_mounts
from workers.preparation.interpreter import FIND_PACKAGES, OLDEST, BaseInterpreter
from workers.preparation.uv import index_variables
from workers.storage.folders import local_path, open_folder, read_small_file
from workers.system.private_files import make_private
from workers.system.processes import LINKS, SHM, USERS_TMP
from workers.system.unix_users import user_folder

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


_NO_PROGRAM = re.compile(
    r"executable file.* not found|(exec|stat)\b.*python3?\b.*no such file or directory",
    re.IGNORECASE,
)
# Old versions of Python must get far enough to name their version.
_DESCRIBE = f"""{FIND_PACKAGES}
import glob, json, shutil
scripts = dict()
for number, site in enumerate(sites):
    for info in glob.glob(site + "/*-info"):
        copy = os.path.join(sys.argv[1], "packages", str(number), os.path.basename(info))
        os.makedirs(copy)
        for file in [info] + [os.path.join(info, name) for name in \
("METADATA", "PKG-INFO", "RECORD", "entry_points.txt", "requires.txt")]:
            if os.path.isfile(file):
                shutil.copyfile(file, \
os.path.join(copy, "PKG-INFO" if file == info else os.path.basename(file)))
search_path, own = os.environ.get("PATH", os.defpath), os.path.dirname(sys.executable)
for folder in [own] + search_path.split(":"):
    for file in glob.glob(folder + "/*"):
        if os.path.isfile(file) and os.access(file, os.R_OK | os.X_OK):
            with open(file, "rb") as content:
                head = content.read(512).split(b"\\n")[:2]
            if head[0].startswith(b"#!") and (own + "/python").encode() in b" ".join(head):
                scripts.setdefault(os.path.basename(file), file)
with open(os.path.join(sys.argv[1], "python.json"), "w") as result:
    json.dump([sys.executable, sys.version_info[:3], sites, frameworks, sorted(scripts.values()), \
search_path, dict(os.environ)], result)
"""


@dataclass(frozen=True)
class ImagePython(BaseInterpreter):
    """The Python in a job's image. The node cannot see its files.

    ``described``: the folder of the cache that stands in for them. Its name depends on the image's
    content.
    ``prefix``: a command that runs the rest of the line in a new container.
    ``env``, ``hidden``: see ``PreparedRuntime``.
    """

    described: Path
    search_path: str = field(repr=False)
    programs: tuple[str, ...] = field(repr=False)
    prefix: tuple[str, ...] = field(default=(), repr=False)
    env: dict[str, str] = field(default_factory=dict, repr=False)
    hidden: dict[str, str] = field(default_factory=dict, repr=False)

    def listing(self) -> list[str]:
        return []  # an image never changes

    def packages(self) -> dict[str, Distribution]:
        copies = tuple(
            str(self.described / f"packages/{number}") for number in range(len(self.sites))
        )
        return BaseInterpreter(self.path, self.version, copies, self.frameworks).packages()

    def scripts(self) -> list[Path]:
        return [Path(program) for program in self.programs]


def open_image(preparation: PreparationContext, runtime: RuntimeSpec) -> ImagePython:
    """Get the job's image, and return its Python with the command that starts a container.

    Raises CannotPrepare, OSError, errors of storage.
    """
    assert runtime.image is not None
    engine = _find_engine(preparation, runtime.image)
    # The engine outlives the job's processes and its folder for temporary files. So it gets neither
    # the variable by which we find and kill those processes, nor the job's TMPDIR.
    engine_env = {
        name: value
        for name, value in preparation.env.items()
        if not name.startswith("KEEPSTEP_") and name != "TMPDIR"
    }
    if "TMPDIR" in os.environ:
        engine_env["TMPDIR"] = os.environ["TMPDIR"]
    images = ImagePuller(preparation, engine, engine_env)
    image, content_id = images.ensure_job_image(runtime.image)
    python = _inspect_python(images, runtime, image, content_id)

    mounts = _choose_mounts(preparation)
    inputs = list_input_mounts(preparation.spec.inputs)
    # The engines' mount options use colons and commas as separators.
    unmountable = [path for path in (*mounts, *inputs.values(), *inputs) if set(path) & set(":,")]
    if unmountable:
        raise CannotPrepare(
            f"runtime.image: no container can mount {unmountable[0]}, "
            "because that path has a colon or a comma"
        )
    visible_paths = [*mounts, *inputs]
    # The container does not get a variable of the node that would override one of the image, or
    # that names a path which the container cannot see.
    job_names = [*preparation.spec.env, *preparation.secrets]
    hidden = container_engines.hidden_variables(
        preparation.env, python.env, job_names, visible_paths
    )
    command = engine.command(image, python.path, mounts, _list_devices(preparation), inputs)
    container = ContainerCommand(command, engine_env, hidden)
    # A reference such as $PATH in the job's ``env`` expands to the value that the container has
    # before ``env`` is applied. So list the hidden variables again, as if the job set none.
    hidden_before_job = container_engines.hidden_variables(
        preparation.env, python.env, job_names=(), mounts=visible_paths
    )
    prefix = container.prefix(preparation.tmp / ".container.json")
    return replace(python, prefix=prefix, hidden=hidden_before_job)


def _inspect_python(
    images: ImagePuller, runtime: RuntimeSpec, image: str, content_id: str
) -> ImagePython:
    """Return what the image's Python says about itself, from the cache if possible.

    Raises UnusableJob if its version does not suit the job.
    """
    preparation = images.preparation
    engine = images.engine
    # ``_DESCRIBE`` is the script that we run in the image. Another script needs a new entry.
    cache_key = repr((content_id, engine.name, engine.options, runtime.venv, _DESCRIBE))
    name = f"image-{hashlib.sha256(cache_key.encode()).hexdigest()[:32]}"
    entry = preparation.use_cache_entry(
        name, "its image", partial(_describe_python, images, runtime, image)
    )
    description_folder = preparation.keep(entry)
    path, version, sites, frameworks, scripts, search_path, variables = json.loads(
        read_job_text(description_folder / "python.json")
    )
    python = ImagePython(
        path,
        tuple(version),
        tuple(sites),
        tuple(frameworks),
        description_folder,
        search_path,
        tuple(scripts),
        env=variables,
    )
    if python.version < OLDEST:
        raise UnusableJob(
            f"runtime.image: {path} in the image is Python {python.minor}, "
            "but KeepStep needs 3.10 or newer"
        )
    if runtime.python is not None and not python.has_version(runtime.python):
        raise UnusableJob(
            f"runtime.python: the job needs {runtime.python}, but the image has {python.minor}; "
            "remove runtime.python"
        )
    return python


def _choose_mounts(preparation: PreparationContext) -> dict[str, bool]:
    """Return all paths of the node that the job's containers see, and whether each is writable."""
    spec = preparation.spec
    index_settings = index_variables(preparation.env, {})
    writable = [
        preparation.cache.root,
        # The job's folder. With an object store, it is a temporary one.
        local_path(spec.storage_url) or user_folder(USERS_TMP) / spec.job_id,
        preparation.tmp,
        user_folder(SHM),
    ]
    # uv runs in the container too, and needs the files that the node's index settings name.
    index_paths = [
        word
        for name in ("SSL_CERT_FILE", "UV_CONFIG_FILE", "UV_FIND_LINKS")
        for word in index_settings.get(name, "").split(",")
    ]
    read_only = [Path(keepstep.__file__).parent, find_uv_bin(), "/etc/uv", *index_paths]
    # The links to the inputs are made later. Create their folder now, so that it can be mounted.
    if spec.inputs:
        make_private(user_folder(LINKS))
        read_only.append(user_folder(LINKS))
    is_writable_by_path = dict.fromkeys(map(str, read_only), False) | dict.fromkeys(
        map(str, writable), True
    )
    # Mount each path both as given and with its symbolic links resolved. Programs may use either.
    return {
        spelling: is_writable
        for path, is_writable in is_writable_by_path.items()
        if os.path.isabs(path) and os.path.exists(path)
        for spelling in {os.path.normpath(path), os.path.realpath(path)}
    }


def _find_engine(preparation: PreparationContext, image: str) -> ContainerEngine:
    """Return the container engine that the operator has chosen, or else the first on PATH."""
    chosen = os.environ.get(ENGINE)
    if chosen and os.path.basename(chosen) not in ENGINES:
        raise CannotPrepare(
            f"{ENGINE} on the node must be {', '.join(ENGINES)} or a path to one of them, "
            f"not {chosen!r}"
        )
    # Only Apptainer runs an image from a file.
    allowed = (APPTAINER,) if image.startswith("/") else ENGINES
    wanted = [chosen] if chosen and os.path.basename(chosen) in allowed else allowed
    for name in wanted:
        program = shutil.which(name, path=preparation.env.get("PATH"))
        if program:
            user = (os.geteuid(), os.getegid(), *os.getgroups())
            return ContainerEngine(
                os.path.basename(name),
                program,
                shlex.split(os.environ.get(OPTIONS, "")),
                user,
                _format_resource_limits(),
            )
    raise CannotPrepare(
        f"runtime.image: this node has no {' or '.join(wanted)} on its PATH; "
        f"install it, or set {ENGINE} on the node"
    )


def _format_resource_limits() -> list[str]:
    """Return this process's resource limits as "name=soft:hard", for the container.

    An engine's defaults lock too little memory for InfiniBand, or exceed what the node allows.
    """
    limits = {
        name: resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}"))
        for name in ("nofile", "memlock", "stack", "nproc")
    }
    # Podman lowers its own limit of processes to this, so a container cannot get more.
    max_pids = int(Path("/proc/sys/kernel/pid_max").read_text())
    soft_pids, hard_pids = (
        max_pids if limit == resource.RLIM_INFINITY else min(limit, max_pids)
        for limit in limits["nproc"]
    )
    limits["nproc"] = (soft_pids, hard_pids)
    return [f"{name}={soft}:{hard}" for name, (soft, hard) in limits.items()]


def _list_devices(preparation: PreparationContext) -> list[str]:
    """Return the kinds of devices that the job's containers need."""
    devices = []
    if preparation.spec.resources.gpus_per_node:
        devices.append(
            container_engines.AMD if detect_vendor() is AMD else container_engines.NVIDIA
        )
    if os.path.isdir("/dev/infiniband"):
        devices.append(container_engines.INFINIBAND)
    return devices


def _describe_python(images: ImagePuller, runtime: RuntimeSpec, image: str, folder: Path) -> None:
    """Start the image's Python once, and let it write its description into ``folder``."""
    preparation = images.preparation
    preparation.begin("reading its image")
    candidates = ("python3", "python") if runtime.venv is None else (f"{runtime.venv}/bin/python",)
    for python in candidates:
        command = images.engine.command(
            image, python, mounts={str(folder): True}, devices=(), inputs={}
        )
        code, output = preparation.run(
            [*command, "-c", _DESCRIBE, str(folder)], preparation.tmp, images.env, quiet=True
        )
        if code == 0:
            return
        # Try the next name only if the image lacks this program.
        if not _NO_PROGRAM.search(output):
            reason = " ".join(output.split())[-1000:] or f"exit code {code}"
            raise CannotPrepare(f"runtime.image: {NOT_STARTED}: {reason}")
    raise UnusableJob(
        f"runtime.image: the image has no {candidates[0]}; "
        "add Python 3.10 or newer, or name its folder in runtime.venv"
    )
