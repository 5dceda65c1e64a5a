"""The server speaks TLS with the configured certificate."""

from pathlib import Path

import pytest
import trustme
from fastapi import FastAPI

from api import server_record
from api.server.serve import _reserve_port, _tls_options
from keepstep.client import Client
from keepstep.client.errors import SettingsError
from orchestrator.settings import load_server_settings
from tests.api.conftest import serving_at


@pytest.mark.slow
def test_the_server_serves_tls_and_clients_check_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    with pytest.raises(SettingsError, match="tls_certificate: cannot be used with its key"):
        _tls_options(load_server_settings(tmp_path, tls_certificate=tmp_path / "ca.pem"))
    settings, app = load_server_settings(tmp_path, port=0, tls_certificate=tmp_path / "server.pem"), FastAPI()
    app.get("/api/v1/me")(lambda: {"name": "ann"})
    with _reserve_port(settings) as listener, serving_at(listener, app, **_tls_options(settings)):
        port = listener.getsockname()[1]
        with pytest.raises(SettingsError, match="set SSL_CERT_FILE"):
            Client(f"https://localhost:{port}", "token").me()
        with server_record.publish_record(tmp_path, f"https://127.0.0.1:{port}", "token", certificate=str(tmp_path / "server.pem")):
            assert Client(state_dir=tmp_path).me()["name"] == "ann"
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert Client(f"https://localhost:{port}", "token").me()["name"] == "ann"
