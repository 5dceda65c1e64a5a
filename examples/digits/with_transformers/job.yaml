name: digits-transformers
framework: transformers
command: [python, train.py]
resources: {nodes: 2}
checkpoint: {snapshot_every_steps: 1, every_steps: 500}
