"""Find the network interfaces and addresses through which a node's ranks reach other nodes."""

from __future__ import annotations

import socket
from ipaddress import ip_address

import psutil

LOOPBACK = "lo"
STATE_INTERFACE = "KEEPSTEP_STATE_INTERFACE"


def find_interface(address: str) -> str | None:
    """Return the network interface that has the node's address in Ray.

    Return None if there is none, so that libraries choose by host name.
    """
    if address.startswith("127."):
        return LOOPBACK
    for name, entries in psutil.net_if_addrs().items():
        if any(_strip_zone(entry.address) == address for entry in entries):
            return name
    return None


def find_interface_address(name: str) -> str | None:
    """Return the address at which other nodes reach an interface, preferably IPv4, or None."""
    addresses = [
        entry.address
        for family in (socket.AF_INET, socket.AF_INET6)
        for entry in psutil.net_if_addrs().get(name, ())
        # An address with a zone means nothing to another node.
        if entry.family == family and entry.address == _strip_zone(entry.address)
    ]
    return addresses[0] if addresses else None


def list_source_addresses(address: str) -> tuple[str, ...]:
    """Return all addresses from which this machine may connect to others.

    They include ``address``, the one that Ray knows.
    """
    active_interfaces = {
        name for name, stats in psutil.net_if_stats().items() if "up" in stats.flags.split(",")
    }
    sources = set()
    for name, entries in psutil.net_if_addrs().items():
        if name.partition(":")[0] not in active_interfaces:  # "eth0:1" is an alias of "eth0"
            continue
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                source = ip_address(_strip_zone(entry.address))
                # Skip link-local IPv6 addresses, because each container's interface adds one.
                if not (source.version == 6 and source.is_link_local):
                    sources.add(source)
    for *_, socket_address in socket.getaddrinfo(address, None):  # Ray may know a host name
        sources.add(ip_address(_strip_zone(str(socket_address[0]))))
    return tuple(sorted(str(source) for source in sources if not source.is_loopback))


def _strip_zone(address: str) -> str:
    """Remove the zone from an IPv6 address such as "fe80::1%eth0"."""
    return address.partition("%")[0]
