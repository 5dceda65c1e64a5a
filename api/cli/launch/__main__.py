"""The program behind `keepstep launch`. ``keepstep.cli.entry`` starts it."""

import gc
import os
import sys
import traceback

from api.cli.launch.allocation import read_allocation
from api.cli.launch.first_node import is_first_node, lead_launch
from api.cli.launch.node import remove_dead_nodes
from api.cli.launch.options import parse_options
from api.cli.launch.peers import Peers, follow_first_node
from api.cli.launch.runs import prepare_runs_folder
from api.cli.launch.stopping import FAILED, UNAVAILABLE
from api.cli.launch.terminal import Interrupted, block_stop_signals, say
from keepstep.client.errors import ClientError, ServerDown
from orchestrator.cluster.processes.node_drain import DRAIN_SECONDS, read_drain_seconds
from orchestrator.errors import Unavailable
from workers.system.caller import Caller
from workers.system.network import STATE_INTERFACE

REFUSED = 2
STARTUP_OBJECTS = 200_000  # between garbage collections, which would add a fifth to the imports


def main() -> int:
    block_stop_signals()
    gc.set_threshold(STARTUP_OBJECTS)
    peers = None
    try:
        options = parse_options(sys.argv[1:])
        allocation = read_allocation(options)
        read_drain_seconds()  # fail now, and not at the signal
        caller = Caller(os.getcwd(), options.python, dict(os.environ), options.local_ranks_filter)
        _drop_foreign_variables()
        prepare_runs_folder(options.state_dir)
        remove_dead_nodes()
        if not is_first_node(options, allocation):
            return follow_first_node(options.state_dir, allocation, caller)
        peers = Peers(options.state_dir, allocation)
        code = lead_launch(options, allocation, caller, peers)
    except Interrupted as interrupted:
        code = 128 + interrupted.number
    except (Unavailable, ServerDown, OSError) as error:
        say(f"error: {error}")
        code = UNAVAILABLE
    except ClientError as error:
        for line in error.lines:
            say(f"error: {line}")
        code = REFUSED
    except Exception:  # the other nodes must not wait for us
        traceback.print_exc()
        code = FAILED
    if peers:
        peers.dismiss(code)
    return code


def _drop_foreign_variables() -> None:
    """Keep the settings of the training's Python and of other servers from our own processes.

    Among them is the command that repairs a node, which a launch must never run.
    """
    for name in list(os.environ):
        is_foreign = name.startswith(("PYTHON", "KEEPSTEP_", "RAY_", "LD_PRELOAD"))
        if is_foreign and name not in (DRAIN_SECONDS, STATE_INTERFACE):
            del os.environ[name]


if __name__ == "__main__":
    os._exit(main())  # a normal exit waits for all threads
