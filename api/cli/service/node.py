"""`keepstep join --service`: checks the machine, and hands its membership over to systemd."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path

from api.cli.service import systemd, units
from api.joining import join_client, membership, messages
from api.joining.pinned_server import PinnedServer
from orchestrator.cluster.processes import node_drain
from orchestrator.cluster.processes.ray_node import MachineOptions

NOTICE_S = 5.0  # for the server to see that the node has left


def replace_membership(
    state_dir: Path, url: str, token: str, machine: MachineOptions, say: Callable[[str], None]
) -> None:
    """Stop the node's running service, and ask the server at ``url`` to admit this machine again.

    After a success, the service stays stopped, and the caller starts it with the new membership.
    After a failure, it runs again with the old one. Raises as ``join_client.request_membership``.
    """
    # Try the token with a harmless request first, so that an expired one interrupts no jobs.
    PinnedServer(url, token).post(messages.FACTS, None, messages.ServerFacts)
    systemd.stop_unit(units.NODE, say)
    try:
        say("checking this machine ...")
        # The server refuses a machine that is in the cluster already, so give it time to see that
        # we have left.
        time.sleep(NOTICE_S)
        membership.save_membership(state_dir, join_client.request_membership(url, token, machine))
    except BaseException:
        systemd.start_unit(units.NODE)
        raise


def install_node_service(
    state_dir: Path, variables: Mapping[str, str], say: Callable[[str], None]
) -> str:
    """Install or update the service, and return the cluster's address once the node has joined.

    Raises SettingsError, Unavailable.
    """
    head = membership.load_membership(state_dir).head
    node_drain.read_drain_seconds()  # the service would fail again and again on a bad value
    unit = units.render_node(systemd.PROGRAM, systemd.list_mounts())
    systemd.stop_unit(units.NODE, say)
    # The service has stopped, so a node that still runs is a `keepstep join` outside of it.
    membership.require_no_node(state_dir)
    say(f"starting {units.NODE}, which waits for the cluster at {head} ...")
    variables = systemd.choose_variables(units.NODE, variables, say)
    return systemd.install_unit(units.NODE, unit, {**variables, systemd.STATE_DIR: str(state_dir)})
