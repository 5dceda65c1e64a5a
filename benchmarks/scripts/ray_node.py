"""Run one more Ray node: `ray_node.py <address> <CPUs>`. `ray start` refuses to join a cluster on the loopback interface."""

import signal
import sys

from orchestrator.cluster.processes import ray_node

address, cpus = sys.argv[1:]
options = {"node_ip_address": "127.0.0.1", "object_store_memory": 200 << 20, "dashboard_agent_listen_port": 0}
node = ray_node.start_ray_node(gcs_address=address, num_cpus=int(cpus), **options)
print("Ray runtime started", flush=True)
signal.pause()
