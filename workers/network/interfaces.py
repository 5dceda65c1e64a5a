"""Find the network interfaces and addresses through which a node's ranks reach other nodes."""

from __future__ import annotations

import socket
from ipaddress import ip_address

import psutil

LOOPBACK = "lo"


def find_interface(address: str) -> str | None:
    """Return the interface with the node's address in Ray; None if there is none, so that libraries
    choose by host name.
    """
    if address.startswith("127."):
        return LOOPBACK
    interfaces = psutil.net_if_addrs()
    return next(
        (
            name
            for name, addresses in interfaces.items()
            if any(a.address.split("%")[0] == address for a in addresses)
        ),
        None,
    )


def list_source_addresses(address: str) -> tuple[str, ...]:
    """Return all addresses from which this machine may connect to others, including ``address``,
    the one that Ray knows.
    """
    up = {name for name, stats in psutil.net_if_stats().items() if "up" in stats.flags.split(",")}
    listed = (
        one
        for name, addresses in psutil.net_if_addrs().items()
        if name.partition(":")[0] in up
        for one in addresses
    )
    own = {
        ip_address(one.address.partition("%")[0])
        for one in listed
        if one.family in (socket.AF_INET, socket.AF_INET6)
    }
    # Each container's interface adds one.
    found = {one for one in own if not (one.version == 6 and one.is_link_local)}
    # Ray may know a host name.
    found |= {
        ip_address(str(info[4][0]).partition("%")[0]) for info in socket.getaddrinfo(address, None)
    }
    return tuple(sorted(str(one) for one in found if not one.is_loopback))
