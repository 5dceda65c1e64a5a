"""What `keepstep up --host` chooses before Ray starts: address, port, size and certificate."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from api.cli.commands.server import explain_join_obstacle
from api.server.port_security import CERTIFICATE_FILE, KEY_FILE, ensure_certificate
from keepstep.cli.main import app
from keepstep.client.discovery import find_server, store_login
from keepstep.client.errors import SettingsError
from orchestrator.cluster.processes.cluster_record import ClusterRecord, load_cluster, save_cluster
from orchestrator.cluster.processes.embedded_cluster import choose_network, resolve_host
from orchestrator.saved_options import ClusterNetwork, forget_host, save_network
from orchestrator.settings import load_server_settings
from workers.system.ray_tls import list_local_hosts


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.1.1", "::1", "localhost", "0.0.0.0", "::"])
def test_these_hosts_keep_the_cluster_on_loopback(tmp_path: Path, host: str) -> None:
    settings = ensure_certificate(load_server_settings(tmp_path, host=host))
    assert (settings.cluster_host, settings.tls_certificate) == (None, None)


def test_up_says_what_keeps_other_machines_out(tmp_path: Path) -> None:
    assert "only the API" in str(explain_join_obstacle(load_server_settings(tmp_path, host="0.0.0.0")))
    assert "--storage" in str(explain_join_obstacle(load_server_settings(tmp_path, host="gpu-1")))
    assert explain_join_obstacle(load_server_settings(tmp_path, host="gpu-1", storage="/shared")) is None
    assert explain_join_obstacle(load_server_settings(tmp_path, host="gpu-1", ray_address="gpu-1:1")) is None
    assert "--host" in CliRunner().invoke(app, ["up", "--nodes", "0", "--state-dir", str(tmp_path)]).output


@pytest.mark.parametrize(("host", "text"), [("203.0.113.9", "is not an address of this machine"), ("localhost", "cannot reach")])
def test_an_unreachable_host_is_refused(host: str, text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        resolve_host(host)


def test_a_restart_keeps_the_saved_ray_token_and_port(tmp_path: Path) -> None:
    addresses = [host for host in list_local_hosts() if host.replace(".", "").isdigit() and not host.startswith("127.")]
    if not addresses:
        pytest.skip("needs a network address")
    with socket.create_server(("127.0.0.1", 0)) as other:
        known = replace(choose_network(tmp_path, addresses[0]), port=other.getsockname()[1])
        save_network(tmp_path, replace(known, host=""))
        with pytest.raises(SettingsError, match=f"another program has port {known.port}"):
            choose_network(tmp_path, addresses[0])
    assert choose_network(tmp_path, addresses[0]) == known


def test_the_certificate_lasts_as_long_as_the_host(tmp_path: Path) -> None:
    def certificate(host: str) -> bytes:
        assert ensure_certificate(load_server_settings(tmp_path, host=host)).tls_certificate == tmp_path / CERTIFICATE_FILE
        return (tmp_path / CERTIFICATE_FILE).read_bytes()

    assert certificate("10.0.0.1") == certificate("10.0.0.1") != certificate("gpu-1")
    assert (tmp_path / KEY_FILE).stat().st_mode & 0o777 == 0o600
    configured = load_server_settings(tmp_path, host="gpu-1", tls_certificate=__file__)
    assert ensure_certificate(configured) == configured


def test_a_login_pins_its_certificate_only_for_its_server(tmp_path: Path) -> None:
    store_login(tmp_path, "https://a:1", "token", "/a.crt")
    assert find_server(tmp_path).certificate == find_server(tmp_path, "https://a:1", "other").certificate == "/a.crt"
    assert find_server(tmp_path, "https://b:1", "other").certificate == ""


def test_up_after_down_says_that_joined_machines_stay_out(tmp_path: Path) -> None:
    assert explain_join_obstacle(load_server_settings(tmp_path)) is None
    save_network(tmp_path, ClusterNetwork("token", 6379, "gpu-1"))
    forget_host(tmp_path)
    assert "stay out" in str(explain_join_obstacle(load_server_settings(tmp_path)))


@pytest.mark.slow
def test_down_leaves_the_cluster_of_another_machine_with_the_same_home(tmp_path: Path) -> None:
    cluster = ClusterRecord("5ca1ab1e", "203.0.113.9:6379", "token", str(tmp_path / "ray"), 1, host="203.0.113.9")
    save_cluster(tmp_path, cluster)
    for options, left in (([], cluster), (["--force"], None)):
        CliRunner().invoke(app, ["down", *options, "--state-dir", str(tmp_path)])
        assert load_cluster(tmp_path) == left
