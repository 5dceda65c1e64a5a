name: word-spaces
framework: pytorch
command: [python, train.py, --steps, "300"]
env: {OMP_NUM_THREADS: "1"}
resources: {nodes: 2}
success: {steps: 300}
# With a snapshot after every step, a failure repeats at most one.
checkpoint: {every_steps: 100, snapshot_every_steps: 1, keep_last: 3}
