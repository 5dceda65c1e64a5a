"""Run Ray with its default settings, without the dashboard and without a driver: `bare_ray.py <nodes besides the head>`."""

import signal
import sys

from ray.cluster_utils import Cluster

cluster = Cluster()
cluster.add_node(num_cpus=0, include_dashboard=False, dashboard_agent_listen_port=0)
for _ in range(int(sys.argv[1])):
    cluster.add_node(num_cpus=2, dashboard_agent_listen_port=0)
print("Ray runtime started", flush=True)
signal.pause()
