"""The Python on which a job's environment builds, and the packages that the environment may inherit
from it.
"""

import json
import os
import sys
import zipfile
from collections.abc import Iterable
from dataclasses import dataclass
from importlib.metadata import Distribution, PathDistribution
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from keepstep.protocol.node_files import open_job_file, read_job_text
from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob
from workers.preparation.uv import UvRunner, end_search_at

OLDEST = (3, 10)
# A runtime keeps the installed versions of these modules if it can. In a conflict, the first ones
# win.
FRAMEWORK_MODULES = (
    "torch",
    "tensorflow",
    "jaxlib",
    "jax",
    "torchvision",
    "torchaudio",
    "numpy",
    "keras",
    "tf_keras",
    "deepspeed",
    "transformers",
    "accelerate",
    "lightning",
    "pytorch_lightning",
)
FIND_PACKAGES = f"""
import os, sys
sites, frameworks = [p for p in sys.path if p.endswith("-packages") and os.path.isdir(p)], []
if sys.version_info >= {OLDEST}:
    from importlib.util import find_spec
    frameworks = [name for name in {FRAMEWORK_MODULES} if getattr(find_spec(name), "origin", None)]
"""
_DESCRIBE = f"""{FIND_PACKAGES}
print()
print(repr([list(sys.version_info[:3]), sites, frameworks]).replace("'", '"'))
"""


@dataclass(frozen=True)
class BaseInterpreter:
    """The Python on which a job's environment builds.

    ``sites``: its folders of packages, in the order of its path.
    ``frameworks``: the FRAMEWORK_MODULES that it can import.
    """

    path: str
    version: tuple[int, int, int]
    sites: tuple[str, ...]
    frameworks: tuple[str, ...]

    @property
    def minor(self) -> str:
        return f"{self.version[0]}.{self.version[1]}"

    @property
    def path_file(self) -> str:
        """The text of a .pth file with which another environment finds its packages."""
        return "".join(f"import site; site.addsitedir({place!r})\n" for place in self.sites)

    def has_version(self, wanted: str) -> bool:
        """Return whether its version matches ``wanted``, such as "3.12" or "3.12.4"."""
        return f"{'.'.join(map(str, self.version))}.".startswith(f"{wanted}.")

    def listing(self) -> list[str]:
        """Return names that change when a package is installed or removed.

        This is much faster than ``packages``.
        """
        return [
            f"{site}/{name}"
            for site in self.sites
            for name in sorted(os.listdir(site))
            if name.endswith("-info")
        ]

    def packages(self) -> dict[str, Distribution]:
        """Return its packages by canonical name, without those that no resolver could use.

        A framework is also there under its usual name if another package provides it, as
        tensorflow-cpu does.
        """
        by_name: dict[str, Distribution] = {}
        for package in list_distributions(self.sites):
            metadata = package.metadata
            try:
                Version(metadata["Version"])  # raises if it is invalid or missing
                by_name.setdefault(canonicalize_name(metadata["Name"]), package)
            except InvalidVersion, TypeError:
                continue
        for module in self.frameworks:
            name = canonicalize_name(module)
            if name not in by_name and (provider := _find_provider(module, by_name.values())):
                by_name[name] = provider
        return by_name

    def scripts(self) -> list[Path]:
        """Return the programs that it runs, such as ``torchrun``."""
        return [
            file
            for file in Path(self.path).parent.iterdir()
            if _is_python_script(file, file.parent)
        ]


class _JobDistribution(PathDistribution):
    """A package whose metadata a job can replace."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._folder = folder

    def read_text(self, filename: str | os.PathLike[str]) -> str | None:
        try:
            return read_job_text(os.path.realpath(self._folder / filename))
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return None


def list_distributions(sites: Iterable[str]) -> list[Distribution]:
    """Return the packages that are installed in these folders."""
    return [
        _JobDistribution(folder)
        for site in sites
        for pattern in ("*.dist-info", "*.egg-info", "EGG-INFO")
        for folder in Path(site).glob(pattern)
    ]


def _find_provider(module: str, packages: Iterable[Distribution]) -> Distribution | None:
    """Return the package that has installed the top-level ``module``, if any."""
    for package in packages:
        files = (package.read_text("RECORD") or "").splitlines()
        if any(file.startswith(f"{module}/__init__.py,") for file in files):
            return package
    return None


def _is_python_script(file: Path, folder: Path) -> bool:
    """Return whether a file is a program that starts with the Python in ``folder``."""
    if not (file.is_file() and os.access(file, os.R_OK | os.X_OK)):
        return False
    with open(os.path.realpath(file), "rb", opener=open_job_file) as content:
        head = content.read(512)
    # If the path is too long for the "#!" line, installers put it into the second line.
    first_lines = b"\n".join(head.split(b"\n")[:2])
    return head.startswith(b"#!") and os.fsencode(folder / "python") in first_lines


def find_interpreter(
    preparation: PreparationContext, uv: UvRunner, version: str | None
) -> BaseInterpreter:
    """Return the Python on which the job's environment builds. Raises CannotPrepare.

    That is the one in ``runtime.venv``, or else the node's own. If it is not of the wanted
    ``version``, find or download another.
    """
    runtime = preparation.spec.runtime
    assert runtime is not None
    path = sys.executable if runtime.venv is None else find_python_in(runtime.venv)
    default = _describe_interpreter(preparation, path)
    if version is None or default.has_version(version):
        return default
    if runtime.inherits:
        whose = "the node has" if runtime.venv is None else "runtime.venv has"
        raise UnusableJob(
            f"runtime.python: the job needs {version}, but {whose} {default.minor}, "
            "so it cannot inherit those packages"
        )
    return _describe_interpreter(preparation, _find_other_python(preparation, uv, version))


def find_python_in(venv: str) -> str:
    """Return the Python of an environment. That of a system may have only the name python3."""
    for name in ("python", "python3"):
        if os.access(f"{venv}/bin/{name}", os.X_OK):
            return f"{venv}/bin/{name}"
    raise UnusableJob(
        f"runtime.venv: {venv}/bin/python does not exist on this node; "
        "name an environment that all nodes see"
    )


def _find_other_python(preparation: PreparationContext, uv: UvRunner, version: str) -> str:
    """Return the path of a Python of ``version``: one on the node, or one that uv downloads."""
    env = {**preparation.env, **uv.variables}
    code, output = preparation.run(
        [uv.program, "python", "find", "--no-cache", "--no-config", "--system", version],
        preparation.tmp,
        env,
        quiet=True,
    )
    if code == 0:
        return output.splitlines()[-1]

    def download(folder: Path) -> None:
        preparation.begin(f"downloading Python {version}")
        # Keep uv from reading settings in the folders above, which other users may have written.
        end_search_at(folder)
        what = (
            f"runtime.python: this node has no Python {version} on its PATH, and cannot download it"
        )
        uv.run(
            "python", "install", "--no-bin", "--install-dir", folder, version, cwd=folder, what=what
        )

    # Download only if the node's cache lacks this version, and hold the entry while the job uses
    # it.
    folder = preparation.keep(
        preparation.use_cache_entry(
            f"python-{version.replace('.', '-')}", f"Python {version}", download
        )
    )
    return str(min(folder.glob("*/bin/python3")).resolve())


def _describe_interpreter(preparation: PreparationContext, path: str) -> BaseInterpreter:
    """Start a Python, and ask it for its version, its folders of packages and its frameworks."""
    # -E ignores variables such as PYTHONPATH. The script prints its answer as the last line, in
    # JSON.
    code, output = preparation.run(
        [path, "-E", "-c", _DESCRIBE], preparation.tmp, preparation.env, quiet=True
    )
    if code != 0:
        raise CannotPrepare(f"runtime: {path} does not start: {output.strip()[-500:]}")
    version, sites, frameworks = json.loads(output.splitlines()[-1])
    if tuple(version) < OLDEST:
        raise UnusableJob(
            f"runtime: {path} is Python {version[0]}.{version[1]}, but KeepStep needs 3.10 or newer"
        )
    return BaseInterpreter(path, tuple(version), tuple(sites), tuple(frameworks))


def write_stand_ins(base: BaseInterpreter, packages: dict[str, Distribution], folder: Path) -> None:
    """Write a wheel with only the metadata of each installed package.

    uv cannot see installed packages, but it can choose these. It may also install one to build a
    source package. So each leads to the real packages and programs of ``base``.
    """
    # If uv installs a stand-in, this .pth file adds the real packages and programs to its paths.
    programs = os.pathsep + os.path.dirname(base.path)
    path_file = f"{base.path_file}import os; os.environ['PATH'] += {programs!r}\n"
    folder.mkdir()
    for name, package in packages.items():
        metadata = package.metadata
        stem = f"{name.replace('-', '_')}-{Version(metadata['Version'])}"
        lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {metadata['Version']}"]
        lines += [f"Provides-Extra: {extra}" for extra in metadata.get_all("Provides-Extra") or ()]
        requirements = package.requires or []
        # Drop a framework's unmet requirements. Otherwise uv would replace it, for a conflict that
        # the job has not caused.
        if name.replace("-", "_") in base.frameworks:
            requirements = [text for text in requirements if _is_met_or_optional(text, packages)]
        lines += [f"Requires-Dist: {text}" for text in requirements]
        with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{stem}.dist-info/METADATA", "\n".join(lines) + "\n")
            wheel.writestr(
                f"{stem}.dist-info/WHEEL",
                "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            )
            wheel.writestr(f"{stem}.dist-info/RECORD", "")
            wheel.writestr(
                f"{stem}.dist-info/entry_points.txt", package.read_text("entry_points.txt") or ""
            )
            wheel.writestr(f"{stem}.pth", path_file)


def _is_met_or_optional(text: str, packages: dict[str, Distribution]) -> bool:
    """Return whether ``packages`` meet the requirement in ``text``, or only an extra has it."""
    try:
        requirement = Requirement(text)
    except InvalidRequirement:
        return False
    if "extra" in str(requirement.marker):
        return True
    package = packages.get(canonicalize_name(requirement.name))
    return package is not None and requirement.specifier.contains(package.version, prereleases=True)
