"""Podman with a private store, images made of this machine's files, and a registry."""

import io
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy
import pytest
import xxhash

PREFIX = "/opt/of-image"
_UNUSED = re.compile(
    r"/(tests?|site-packages|idlelib|ensurepip|lib2to3|tkinter|pydoc_data|config-3[^/]*|f2py)$|\.opt-\d\.pyc$|\.(a|pyi)$|/_t(est|kinter)\w*\..*so$"
)


class Podman:
    """``env``: the variables that select its store."""

    def __init__(self, folder: Path) -> None:
        if shutil.which("podman") is None:
            pytest.skip("needs podman")
        self.folder = folder
        settings = {
            "CONTAINERS_STORAGE_CONF": f'[storage]\ndriver = "overlay"\ngraphroot = "{folder}/store"\nrunroot = "{folder}/run"\n'
            '[storage.options.overlay]\nskip_mount_home = "true"\n',
            "CONTAINERS_REGISTRIES_CONF": '[[registry]]\nlocation = "127.0.0.1"\ninsecure = true\n',
            # crun refuses machines that mix both versions of cgroups.
            "CONTAINERS_CONF": f'[engine]\ntmp_dir = "{folder}/tmp"\n' + 'runtime = "runc"\n' * bool(shutil.which("runc")),
        }
        self.env = {name: str(folder / name) for name in settings}
        for name, text in settings.items():
            (folder / name).write_text(text)
        if (done := self.run("info", check=False)).returncode:
            pytest.skip(f"podman cannot run here: {done.stderr}")

    def run(self, *arguments: str, check: bool = True, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        done = subprocess.run(["podman", *arguments], env=os.environ | self.env, input=data, capture_output=True, check=False)
        assert not (check and done.returncode), done.stderr
        return done

    def containers(self) -> list[bytes]:
        return self.run("ps", "--all", "--quiet").stdout.split()

    def add_empty(self, name: str) -> str:
        """Add a new image without programs, and return its id."""
        with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w") as archive:
            archive.addfile(tarfile.TarInfo(str(time.time_ns())))
        return self.run("import", "--quiet", "-", name, data=packed.getvalue()).stdout.decode().split()[-1]

    def add_python(self, name: str) -> None:
        """Add the image of ``pack_python``. Skips if no container starts."""
        pack_python(file := self.folder / "image.tar")
        variables = (f"--change=ENV {one}" for one in (f"PATH={PREFIX}/bin:/bin", "OF_IMAGE=image", "OF_ALL=image"))
        self.run("import", "--quiet", *variables, str(file), name)
        file.unlink()
        options = ("--rm", "--network=host", "--pid=host", "--ulimit=nofile=999", "--ulimit=nproc=9999")
        if (done := self.run("run", *options, name, "/bin/sh", "-c", ":", check=False)).returncode:
            pytest.skip(f"podman cannot start a container here: {done.stderr}")

    def close(self) -> None:
        self.run("rm", "--all", "--force", "--time=0", check=False)
        self.run("rmi", "--all", "--force", check=False)


def pack_python(file: Path) -> None:
    """Write a root file system with a shell, and with Python, NumPy, xxhash and a script in a folder that this machine lacks."""
    python, standard = os.path.realpath(sys.executable), Path(sysconfig.get_path("stdlib"))
    home, packages = f"{PREFIX}/lib/{standard.name}", Path(numpy.__file__).parents[1]
    files: dict[str, str | Path] = {f"{PREFIX}/bin/python3": python, "/bin/sh": "/bin/sh", "/bin/sleep": "/bin/sleep", home: standard}
    files |= {f"{home}/site-packages/{one.name}": one for module in (numpy, xxhash) for one in packages.glob(f"{module.__name__}*")}
    programs = [
        python,
        "/bin/sh",
        *standard.glob("lib-dynload/*.so"),
        *packages.glob("numpy/_core/*.so"),
        Path(sys.executable).with_name("uv"),
    ]
    needed = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    files |= {f"/usr/lib/{name}": path for name, path in re.findall(r"(\S+) => (/\S+)", needed) if not path.startswith(str(packages))}
    files |= {path: path for path in re.findall(r"\t(/\S+) \(", needed)}  # the loader
    with tarfile.open(file, "w", dereference=True) as archive:
        for name, path in files.items():
            archive.add(path, name, filter=lambda entry: None if _UNUSED.search(entry.name) else entry)
        text = f"#!{PREFIX}/bin/python3\nimport keepstep, sys\nprint(sys.prefix)\n".encode()
        script = tarfile.TarInfo(f"{PREFIX[1:]}/bin/show-prefix")
        script.size, script.mode = len(text), 0o755
        archive.addfile(script, io.BytesIO(text))


@contextmanager
def serving_registry(folder: Path) -> Iterator[str]:
    """Yield its address."""
    if shutil.which("docker-registry") is None:
        pytest.skip("needs docker-registry")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(folder / "blobs")}},
        "http": {"addr": f"127.0.0.1:{port}"},
    }
    (folder / "registry.yaml").write_text(json.dumps(settings))
    with subprocess.Popen(
        ["docker-registry", "serve", folder / "registry.yaml"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as server:
        try:
            while server.poll() is None:
                with socket.socket() as probe:
                    if probe.connect_ex(("127.0.0.1", port)) == 0:
                        break
                time.sleep(0.01)
            yield f"127.0.0.1:{port}"
        finally:
            server.kill()
