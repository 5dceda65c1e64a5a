"""Chooses the address, port and token of an embedded cluster that other machines join.

They store all three, so these stay the same.
"""

from __future__ import annotations

import secrets
import socket
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

from keepstep.client.errors import SettingsError
from orchestrator.saved_options import ClusterNetwork, load_network

# Ray's usual one first. A port that the kernel picks could go to any connection while the cluster
# is down.
PORTS = range(6379, 6479)
USE_OWN_ADDRESS = (
    "give `--host` the address at which the other machines reach this one (`hostname -I` lists "
    "them)"
)


def resolve_host(host: str) -> str:
    """Return the IP address that ``host`` means.

    Raises SettingsError unless other machines can reach this one there.
    """
    try:
        *_, socket_address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        address = str(socket_address[0])
        _listen_briefly(address, port=0)  # fails unless the address is this machine's
    except (OSError, UnicodeError) as error:
        raise SettingsError(
            f"{host} is not an address of this machine; {USE_OWN_ADDRESS}", field="host"
        ) from error
    if ip_address(address).is_loopback or ip_address(address).is_unspecified:
        raise SettingsError(
            f"{host} means {address} here, which other machines cannot reach; {USE_OWN_ADDRESS}",
            field="host",
        )
    return address


def choose_network(state_dir: Path, host: str) -> ClusterNetwork:
    """Return the token and port that joined machines know, or new ones at the first start.

    ``host``: the address or name at which they reach this machine. Raises SettingsError if it is
    not this machine's, or if the port is taken.
    """
    wildcard = "::" if ":" in resolve_host(host) else "0.0.0.0"  # Ray listens at all addresses
    saved = load_network(state_dir)
    if saved:
        if not _is_free(wildcard, saved.port):
            raise SettingsError(
                f"another program has port {saved.port}, where joined machines look for the "
                "cluster; stop it first",
                field="ray",
            )
        return replace(saved, host=host)
    for port in PORTS:
        if _is_free(wildcard, port):
            return ClusterNetwork(secrets.token_hex(32), port, host)
    raise SettingsError(
        f"other programs have all ports from {PORTS[0]} to {PORTS[-1]}; free one for the cluster",
        field="ray",
    )


def _is_free(address: str, port: int) -> bool:
    try:
        _listen_briefly(address, port)
    except OSError:
        return False
    return True


def _listen_briefly(address: str, port: int) -> None:
    socket.create_server(
        (address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET
    ).close()
