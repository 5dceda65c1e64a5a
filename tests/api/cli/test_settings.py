"""Where settings come from, the token's file, and the one server of a state folder."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from api import server_record
from api.server import serve
from keepstep.client import SettingsError, discovery
from keepstep.client.discovery import read_stored_token
from orchestrator.maintenance import redact_database_url
from orchestrator.settings import access_token, load_server_settings


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("KEEPSTEP_"):
            monkeypatch.delenv(name)


def test_environment_over_file_over_defaults_and_arguments_over_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = load_server_settings(tmp_path)
    assert (settings.host, settings.port, settings.storage) == ("127.0.0.1", 8765, str(tmp_path / "storage"))
    assert settings.database_url == f"sqlite:///{tmp_path / 'keepstep.db'}"
    (tmp_path / "config.toml").write_text('port = 1000\nhost = "::1"\nstorage = "s3://bucket/x"\n')
    monkeypatch.setenv("KEEPSTEP_PORT", "2000")
    assert (load_server_settings(tmp_path).port, load_server_settings(tmp_path).host, load_server_settings(tmp_path).storage) == (
        2000,
        "::1",
        "s3://bucket/x",
    )
    assert load_server_settings(tmp_path, port=0, host=None).port == 0


def test_bad_settings_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.toml").write_text("colour = 1\n")
    monkeypatch.setenv("KEEPSTEP_PORT", "99999")
    monkeypatch.setenv("KEEPSTEP_TOKEN", "short")
    with pytest.raises(SettingsError) as error:
        load_server_settings(tmp_path)
    assert all(text in str(error.value) for text in ("colour", "port", "65535", "token", "16"))
    assert "short" not in str(error.value)
    (tmp_path / "config.toml").write_text("= nonsense")
    with pytest.raises(SettingsError, match=r"config\.toml cannot be read"):
        load_server_settings(tmp_path)


def test_a_password_in_the_storage_setting_is_refused_unseen(tmp_path: Path) -> None:
    for url in ("ftp://bob:hunter2@host/x", "s3://bucket/x?secret=hunter2"):
        with pytest.raises(SettingsError, match=r"storage: .*must not contain a password") as error:
            load_server_settings(tmp_path, storage=url)
        assert "hunter2" not in str(error.value)
    assert load_server_settings(tmp_path, storage="abfs://files@account.dfs.core.windows.net/x").storage.startswith("abfs://files@")


def test_a_database_is_shown_without_its_passwords(tmp_path: Path) -> None:
    url = "postgresql://me:hunter2@host/name?sslmode=require&password=hunter2"
    assert redact_database_url(load_server_settings(tmp_path, database_url=url)) == "postgresql://me:***@host/name?sslmode=require"


def test_token_is_made_once_and_for_the_owner_only(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        tokens = set(pool.map(lambda _: access_token(load_server_settings(tmp_path)), range(8)))
    assert len(tokens) == 1
    path = tmp_path / "token"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.chmod(0o644)
    assert {access_token(load_server_settings(tmp_path))} == tokens
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [entry.name for entry in tmp_path.iterdir()] == ["token"]
    path.write_text("")
    with pytest.raises(SettingsError, match="does not contain a token"):
        access_token(load_server_settings(tmp_path))


def test_second_server_on_a_state_folder_is_refused(tmp_path: Path) -> None:
    with server_record.hold_state_lock(tmp_path), server_record.publish_record(tmp_path, "http://127.0.0.1:1", ""):
        assert server_record.is_lock_held(tmp_path)
        with pytest.raises(SettingsError, match="already uses the state folder"), server_record.hold_state_lock(tmp_path):
            raise AssertionError("two servers")
        record = discovery.read_server_record(tmp_path)
        assert record is not None
        process = server_record.find_process(record)
        assert process is not None
        assert process.pid == os.getpid()
        assert server_record.find_process(discovery.ServerRecord(record.address, record.pid, record.started_at - 100)) is None
    assert not server_record.is_lock_held(tmp_path)
    assert discovery.read_server_record(tmp_path) is None


def test_the_command_line_finds_the_token_that_the_running_server_asks_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made = access_token(load_server_settings(tmp_path))
    with server_record.hold_state_lock(tmp_path), server_record.publish_record(tmp_path, "http://127.0.0.1:1", "chosen-by-an-operator"):
        assert discovery.find_server(tmp_path) == discovery.ServerAddress("http://127.0.0.1:1", "chosen-by-an-operator")
        assert stat.S_IMODE((tmp_path / "server.json").stat().st_mode) == 0o600
        monkeypatch.setenv("KEEPSTEP_TOKEN", "x" * 16)
        assert discovery.find_server(tmp_path)[1] == "x" * 16
    assert read_stored_token(tmp_path) == made


@pytest.mark.parametrize(("host", "warned"), [("0.0.0.0", True), ("127.0.0.1", False), ("127.1.2.3", False), ("localhost", False)])
def test_a_server_that_other_machines_can_reach_without_tls_warns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], host: str, warned: bool
) -> None:
    with serve._reserve_port(load_server_settings(tmp_path, host=host, port=0)) as listener:
        serve._warn_if_open(listener)
    assert ("without TLS" in capsys.readouterr().err) == warned
