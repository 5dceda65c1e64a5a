"""Keep a cluster up while you work. The tests then use it instead of starting their own.

python -m tests.kubernetes up               build the images, and run a cluster until Ctrl-C
python -m tests.kubernetes run COMMAND ...  run kubectl, helm, bash or any other command beside its nodes
python -m tests.kubernetes reload           build the images again; new pods get them
python -m tests.kubernetes down             end the cluster
"""

import os
import sys
from contextlib import suppress

import psutil

from tests.kubernetes import cgroups
from tests.kubernetes.cluster import Kubernetes, cluster_environment
from tests.kubernetes.images import build_images
from tests.kubernetes.lifetime import LOGS, find_cluster, start_cluster, stop_cluster
from tests.kubernetes.tools import fetch_tools, find_obstacle


def run_cluster() -> None:
    if obstacle := find_obstacle() or cgroups.find_obstacle():
        sys.exit(f"Kubernetes cannot run here: {obstacle}.")
    if find_cluster():
        sys.exit("A cluster is already up.")
    print("Building the images and starting Kubernetes, which takes several minutes the first time ...", flush=True)
    fetch_tools()
    build_images()
    with suppress(KeyboardInterrupt), start_cluster() as cluster:
        print(f"Kubernetes is up. Its logs are in {LOGS}.", flush=True)
        psutil.Process(cluster.init_pid).wait()


def require_cluster() -> Kubernetes:
    return find_cluster() or sys.exit("No cluster is up. Run `python -m tests.kubernetes up`.")


match sys.argv[1:]:
    case ["up"]:
        run_cluster()
    case ["run", *command] if command:
        os.execvpe("nsenter", require_cluster().enter(*command), cluster_environment())
    case ["reload"]:
        cluster = require_cluster()
        build_images()
        cluster.load_images()
    case ["down"]:
        stop_cluster(require_cluster())
    case _:
        sys.exit(__doc__)
