name: digits-lightning
framework: lightning
command: [python, train.py, --nodes, "2"]
working_dir: .
resources: {nodes: 2, processes_per_node: 1, cpus_per_node: 1, memory_gb: 2}
checkpoint: {snapshot_every_steps: 1, every_steps: 500}
