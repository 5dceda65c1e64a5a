"""Untrusted zip files: the server refuses bad ones and keeps no part of them."""

import hashlib
import io
import stat
import struct
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from api.http.body import CODE_LIMIT
from tests.api.archives import zip_of
from tests.api.conftest import Running


def symlink_entry(name: str, target: str) -> tuple[zipfile.ZipInfo, bytes]:
    return special_entry(name, stat.S_IFLNK)[0], target.encode()


def special_entry(name: str, kind: int) -> tuple[zipfile.ZipInfo, bytes]:
    info = zipfile.ZipInfo(name)
    info.create_system = 3
    info.external_attr = (kind | 0o777) << 16
    return info, b""


def mark_encrypted(data: bytes) -> bytes:
    """With the flag of encryption on every entry."""
    changed = bytearray(data)
    for mark, flags in ((b"PK\x03\x04", 6), (b"PK\x01\x02", 8)):
        at = -1
        while (at := data.find(mark, at + 1)) >= 0:
            changed[at + flags] |= 1
    return bytes(changed)


def bzip2_zip(name: str, content: bytes) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_BZIP2) as archive:
        archive.writestr(name, content)
    return buffer.getvalue()


def overlapping_zip(count: int) -> bytes:
    """``count`` entries whose directory lines all point to the same bytes."""
    data = zip_of(("00000000", bytes(1024**2)))
    begin, end = data.index(b"PK\x01\x02"), data.index(b"PK\x05\x06")
    lines = b"".join(data[begin:end].replace(b"00000000", f"{number:08d}".encode()) for number in range(count))
    return data[:begin] + lines + struct.pack("<4s4H2LH", b"PK\x05\x06", 0, 0, count, count, len(lines), begin, 0)


def put_bundle(server: Running, data: bytes, sha: str | None = None) -> httpx.Response:
    return server.http.put(f"/api/v1/bundles/{sha or hashlib.sha256(data).hexdigest()}", content=data)


@pytest.fixture(autouse=True)
def _own_temporary_files(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tests and servers on this machine upload at the same time."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path_factory.mktemp("uploads")))


def files_on_disk(server: Running) -> list[Path]:
    return [*Path(tempfile.gettempdir()).glob("keepstep-bundle-*"), *(server.state_dir / "storage").rglob("*")]


VALID_ZIP = zip_of(
    ("train.py", b"print(1)"),
    ("lib/model.py", b"x = 1"),
    ("lib/", b""),
    ("é/训练🚀.txt", b"ok"),
    ("lib/keepstep.py", b"fine here"),
    ("workers/net.py", b"fine too"),
)

BAD_ZIPS = {
    "parent": (zip_of(("../x", b"1")), "not a path inside the folder"),
    "absolute": (zip_of(("/etc/x", b"1")), "not a path inside the folder"),
    "parent inside": (zip_of(("a/../../x", b"1")), "not a path inside the folder"),
    "backslash": (zip_of(("..\\x", b"1")), "not a path inside the folder"),
    "dot": (zip_of(("./x", b"1")), "not a path inside the folder"),
    "double slash": (zip_of(("a//x", b"1")), "not a path inside the folder"),
    "link, then a file through it": (zip_of(symlink_entry("a", "/etc"), ("a/x", b"1")), "is a link"),
    "link to a file": (zip_of(symlink_entry("a", "/etc/passwd")), "is a link"),
    "encrypted": (mark_encrypted(zip_of(("a", b"1"))), "is encrypted"),
    "other compression": (bzip2_zip("a", b"1"), "neither stored nor deflated"),
    "entries that share their bytes": (overlapping_zip(2000), "unpacks to more than"),
    "a device": (zip_of(special_entry("null", stat.S_IFCHR)), "special file"),
    "our package": (zip_of(("keepstep/__init__.py", b"")), "hides the package that training scripts import"),
    "our package as a file": (zip_of(("keepstep.py", b"")), "hides the package that training scripts import"),
    "no zip": (b"hello", "not a valid zip"),
    "empty": (b"", "not a valid zip"),
    "cut off": (VALID_ZIP[:-30], "not a"),
    "front missing": (VALID_ZIP[40:], "not a valid zip"),
}


@pytest.mark.parametrize("what", BAD_ZIPS)
def test_bad_archives_are_refused_and_leave_nothing(server: Running, what: str) -> None:
    data, reason = BAD_ZIPS[what]
    answer = put_bundle(server, data)
    assert (answer.status_code, answer.json()["code"]) == (422, "bad_bundle")
    assert reason in answer.json()["detail"]
    assert files_on_disk(server) == []


def test_too_many_entries_are_refused(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.storage.bundles.MAX_ENTRIES", 5)
    assert "more than 5 entries" in put_bundle(server, VALID_ZIP).json()["detail"]


def test_a_good_archive_is_stored_once(server: Running) -> None:
    sha = hashlib.sha256(VALID_ZIP).hexdigest()
    assert server.http.head(f"/api/v1/bundles/{sha}").status_code == 404
    assert [put_bundle(server, VALID_ZIP).json() for _ in range(2)] == [{"bundle": sha}] * 2
    assert server.http.head(f"/api/v1/bundles/{sha}").status_code == 200
    assert [path.name for path in files_on_disk(server) if path.is_file()] == [f"{sha}.zip"]
    assert (server.state_dir / "storage" / "bundles" / f"{sha}.zip").read_bytes() == VALID_ZIP
    server.submit(bundle=sha)


def test_an_archive_with_another_hash_is_refused(server: Running) -> None:
    assert put_bundle(server, VALID_ZIP, "0" * 64).json()["code"] == "bad_bundle"
    assert put_bundle(server, VALID_ZIP, "..%2F..%2Fx").status_code in (404, 422)
    assert put_bundle(server, VALID_ZIP, "A" * 64).status_code == 422
    assert files_on_disk(server) == []


@pytest.mark.slow
def test_a_zip_bomb_is_refused_even_if_it_lies_about_its_size(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.storage.bundles.MAX_UNPACKED", 50 * 1024**2)
    bomb = zip_of(("zeros", bytes(60 * 1024**2)))
    assert len(bomb) < 100_000
    assert "unpacks to more than" in put_bundle(server, bomb).json()["detail"]
    # The directory claims one byte: the limit holds on what comes out.
    liar = bytearray(bomb)
    at = liar.index(b"PK\x01\x02") + 24
    liar[at : at + 4] = struct.pack("<I", 1)
    assert put_bundle(server, bytes(liar)).status_code == 422
    assert files_on_disk(server) == []


@pytest.mark.slow
def test_limit_holds_without_a_content_length(server: Running) -> None:
    sent = 0

    def chunks() -> Iterator[bytes]:
        nonlocal sent
        while sent <= CODE_LIMIT.size:
            sent += 1024**2
            yield bytes(1024**2)

    answer = server.http.put(f"/api/v1/bundles/{'0' * 64}", content=chunks())
    assert (answer.status_code, answer.json()["code"]) == (413, "bundle_too_large")
    assert files_on_disk(server) == []
