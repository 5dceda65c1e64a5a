name: digits
framework: tensorflow
strategy: mirrored
command: [python, train.py, --epochs, "10"]
env: {OMP_NUM_THREADS: "1"}
resources: {nodes: 1, devices_per_node: 2}
checkpoint: {every_steps: 50, keep_last: 3}
