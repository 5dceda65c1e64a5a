name: digits-lightning
framework: lightning
command: [python, train.py, --nodes, "2"]
resources: {nodes: 2}
checkpoint: {snapshot_every_steps: 1, every_steps: 500}
