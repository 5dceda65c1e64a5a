"""The server takes no keys with a job's code, and offers no env file for download."""

import hashlib
import io
import tarfile

import pytest

from tests.api.archives import zip_of
from tests.api.conftest import Running
from tests.api.job_files import job_with_outputs
from tests.workers.make import spec
from workers.files.outputs import store_outputs

SECRET = b"HF_TOKEN=made-up-0123456789abcdef\n"
CODE_WITH_KEYS = zip_of(("train.py", b""), ("home/.netrc", b""), ("deploy", b"-----BEGIN OPENSSH PRIVATE KEY-----\n"))


def test_a_form_with_keys_is_refused_with_their_names(server: Running) -> None:
    answer = server.http.post("/api/v1/jobs", files={"spec": ("job.yaml", "command: python train.py"), "code": ("code", CODE_WITH_KEYS)})
    assert answer.status_code == 422
    assert "'deploy', 'home/.netrc'" in answer.json()["detail"]
    assert "`secrets`" in answer.json()["detail"]


def test_a_bundle_with_keys_is_refused(server: Running) -> None:
    assert server.http.put(f"/api/v1/bundles/{hashlib.sha256(CODE_WITH_KEYS).hexdigest()}", content=CODE_WITH_KEYS).status_code == 422


@pytest.mark.parametrize("name", [".env", "deep/prod.env", ".netrc"])
def test_no_list_or_download_has_a_secret_file(server: Running, name: str) -> None:
    home = job_with_outputs(server, {name: SECRET, ".env.example": b"HF_TOKEN="})
    (home / "work/out/link").symlink_to(name)
    store_outputs(spec(storage_url=str(home), outputs={"model": "out"}), 0, home, lambda: None)
    files = f"/api/v1/jobs/{home.name}/files"
    assert [file["path"] for file in server.http.get(files).json()["items"]] == ["outputs/model/.env.example", "work/out/.env.example"]
    for path in (f"work/out/{name}", f"outputs/model/{name}", "work/out/link", "outputs/model/link"):
        assert server.http.get(f"{files}/download", params={"path": path}).status_code == 404
    for folder, expected in {"work": "work/out/.env.example", "outputs/model": "model/.env.example"}.items():
        with tarfile.open(fileobj=io.BytesIO(server.http.get(f"{files}/download", params={"path": folder}).content)) as tar:
            assert tar.getnames() == [expected]
