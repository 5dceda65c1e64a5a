"""Runs uv with the node's package indexes, and decides whose fault a failure is."""

import configparser
import contextlib
import os
import re
import signal
from collections.abc import Mapping
from pathlib import Path

from uv import find_uv_bin

from keepstep.launcher.container import NOT_STARTED
from keepstep.protocol.node_files import read_job_text
from workers.preparation import lock
from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob

SHOWN_CHARACTERS = 1500  # characters of the output in an error
# pip's setting -> uv's variable, what separates its values there, and other variables that mean the
# same.
_FROM_PIP = {
    "index-url": ("UV_INDEX_URL", " ", ("UV_DEFAULT_INDEX",)),
    "extra-index-url": ("UV_EXTRA_INDEX_URL", " ", ("UV_INDEX",)),
    "find-links": ("UV_FIND_LINKS", ",", ()),
    "trusted-host": ("UV_INSECURE_HOST", " ", ()),
    "cert": ("SSL_CERT_FILE", " ", ()),
}
_OUTAGE = re.compile(
    r"error sending request|Request failed after|HTTP status server error|429 Too Many"
    r"|operation timed out|network timeout"
    rf"|{NOT_STARTED}|error decoding response body|Could not resolve host"
    r"|Failed to connect to|Distribution not found at|Hash mismatch"
)
_DISK_FULL = re.compile(r"No space left on device|Disk quota exceeded")


def index_variables(node: Mapping[str, str], job: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that set uv's indexes, given those of the node and of the job.

    pip's settings are translated. The job's win over the node's, and on each side uv's own win
    over pip's.
    """
    variables: dict[str, str] = {}
    # Go from the weakest source to the strongest, so that later values replace earlier ones.
    for env, pip_settings in ((node, _read_pip_files(node)), (job, {})):
        uv_variables = {
            name: value
            for name, value in env.items()
            if name.startswith("UV_") or name == "SSL_CERT_FILE"
        }
        # ``name`` is uv's variable for this setting of pip, and ``aliases`` mean the same to uv.
        for setting, (name, separator, aliases) in _FROM_PIP.items():
            pip_variable = f"PIP_{setting.upper().replace('-', '_')}"
            value = env.get(pip_variable) or pip_settings.get(setting)
            if value:
                variables = _without(variables, aliases) | {name: separator.join(value.split())}
                # pip takes the best version of all indexes, uv only looks at the first.
                if setting == "extra-index-url":
                    variables.setdefault("UV_INDEX_STRATEGY", "unsafe-best-match")
            is_set_for_uv = uv_variables.keys() & {name, *aliases}
            # Drop the weaker values under all their names. ``uv_variables`` replaces them below.
            if is_set_for_uv:
                variables = _without(variables, (name, *aliases))
        # uv has no variable for pip's "no-index". Keep pip's, which ``UvRunner`` turns into an
        # option.
        no_index = env.get("PIP_NO_INDEX", pip_settings.get("no-index", ""))
        if no_index.lower() in ("1", "true", "yes", "on"):
            variables["PIP_NO_INDEX"] = "1"
        variables |= uv_variables
    return variables


def _without(variables: Mapping[str, str], names: tuple[str, ...]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name not in names}


def _read_pip_files(env: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in pip's files.

    See https://pip.pypa.io/en/stable/topics/configuration/ for their order.
    """
    home = env.get("HOME", "/nonexistent")
    chosen_file = env.get("PIP_CONFIG_FILE", "")
    system_files = [
        f"{folder}/pip/pip.conf" for folder in env.get("XDG_CONFIG_DIRS", "/etc/xdg").split(":")
    ]
    user_files = [
        f"{home}/.pip/pip.conf",
        f"{env.get('XDG_CONFIG_HOME', f'{home}/.config')}/pip/pip.conf",
    ]
    parser = configparser.RawConfigParser(strict=False)
    try:
        if chosen_file != os.devnull:  # that tells pip to read no file at all
            for file in (*system_files, "/etc/pip.conf", *user_files, chosen_file):
                with contextlib.suppress(OSError):
                    parser.read_string(read_job_text(os.path.realpath(file)), file)
    except configparser.Error as error:
        raise CannotPrepare(
            f"cannot read pip's settings on this node: {type(error).__name__} in "
            f"{getattr(error, 'source', '')}"
        ) from None
    sections = [section for section in ("global", "install") if section in parser]
    return {
        name.replace("_", "-"): value
        for section in sections
        for name, value in parser.items(section)
    }


def end_search_at(folder: Path) -> None:
    """Keep uv from taking settings from above ``folder``. Any user could put them into /tmp."""
    (folder / "uv.toml").touch()
    (folder / "pyproject.toml").write_text('[project]\nname = "none"\nversion = "0"\n')


class UvRunner:
    """Runs uv to prepare a job.

    ``variables``: those that decide which packages it finds.
    ``prefix``: a command that runs it in a container.
    ``cache``: the name of uv's own cache within the node's.
    """

    def __init__(
        self, preparation: PreparationContext, prefix: tuple[str, ...] = (), cache: str = "uv"
    ) -> None:
        self._preparation = preparation
        self.prefix = prefix
        self._cache_name = cache
        self.program = find_uv_bin()
        self.secrets = dict(sorted(preparation.secrets.items()))
        self.variables = index_variables(preparation.env, preparation.job_variables)

    @property
    def pip_options(self) -> list[str]:
        """The settings for which uv has no variable."""
        return ["--no-index"] if "PIP_NO_INDEX" in self.variables else []

    def run(
        self, *arguments: str | Path, cwd: Path, what: str, env: Mapping[str, str] | None = None
    ) -> None:
        """Run uv with these arguments. ``what`` begins the error. Raises like ``call``."""
        command = [self.program, *map(str, arguments)]
        if arguments[0] == "pip":
            command += self.pip_options
        self.call(command, cwd, what, env or {})

    def install(
        self, locked: lock.PackageLock, options: list[str], code: Path, env: dict[str, str]
    ) -> None:
        """Install exactly the packages of a lock file, at the target that uv's ``options`` name.

        ``code``: the folder with the job's code, against which the lock's relative paths resolve.
        Raises UnusableJob, CannotPrepare, OSError.
        """
        # Fill in the values of the secrets that the lock refers to.
        locked = lock.with_secrets(locked, self.secrets)
        options = [*options, "--no-deps", "--preview-features", "pylock"]
        # A package from a folder outside the job's code may have changed since uv cached it.
        options += [f"--refresh-package={name}" for name in lock.list_external_packages(locked)]
        if locked.indexes:  # uv takes the logins for its downloads from the URLs of these indexes
            other_indexes = self.variables.get("UV_EXTRA_INDEX_URL", "").split()
            env = env | {"UV_EXTRA_INDEX_URL": " ".join([*locked.indexes, *other_indexes])}
        file = code / "pylock.keepstep.toml"
        file.write_text(locked.text)
        self.run(
            "pip",
            "install",
            "-r",
            file.name,
            *options,
            cwd=code,
            what="runtime: cannot install the packages",
            env=env,
        )
        file.unlink()  # it may have secrets

    def call(self, command: list[str], cwd: Path, what: str, env: Mapping[str, str]) -> None:
        """Run a program that may use uv.

        ``what`` begins the error. Raises UnusableJob, CannotPrepare, OSError.
        """
        preparation = self._preparation
        # uv's own cache is a folder of the node's cache. It starts empty, and uv fills it.
        uv_cache = preparation.use_cache_entry(self._cache_name, "uv's cache", lambda _: None)
        with contextlib.closing(uv_cache), preparation.cache.changing(uv_cache):
            # Hide the node's active virtual or conda environment from uv. Drop the node's UV_
            # variables too, because ``self.variables`` has them, merged with the job's.
            node_variables = {
                name: value
                for name, value in preparation.env.items()
                if not name.startswith(("UV_", "VIRTUAL_ENV", "CONDA_PREFIX"))
            }
            fixed_variables = {
                "UV_CACHE_DIR": str(uv_cache.path),
                "UV_NO_PROGRESS": "1",
                "NO_COLOR": "1",
                "UV_SYSTEM_PYTHON": "0",
            }
            code, output = preparation.run(
                command,
                cwd,
                node_variables
                | dict(preparation.secrets)
                | self.variables
                | fixed_variables
                | dict(env),
                prefix=self.prefix,
            )
        if code == 0:
            return
        if _DISK_FULL.search(output):
            raise preparation.handle_full_disk()
        raise classify_failure(what, code, output)


def classify_failure(what: str, code: int, output: str) -> CannotPrepare:
    """Return the error for a program that ended with ``code``, in its own words.

    The job is at fault, unless the program was killed or its output shows an outage.
    """
    if code < 0 or code == 128 + signal.SIGKILL:  # a shell reports the latter for its child
        return CannotPrepare(f"{what}: the process was killed by signal {abs(code) % 128}")
    last_error_at = max(0, output.rfind("\nerror: "))
    reason = " ".join(output[last_error_at:].split())
    if len(reason) > SHOWN_CHARACTERS:
        reason = f"{reason[: SHOWN_CHARACTERS // 3]} ... {reason[-2 * SHOWN_CHARACTERS // 3 :]}"
    error_class = CannotPrepare if _OUTAGE.search(output) else UnusableJob
    return error_class(f"{what}: {reason or f'exit code {code}'}")
