name: char-lm
framework: pytorch
command: [python, train.py, --steps, "2000"]
env: {OMP_NUM_THREADS: "1"}
resources: {nodes: 2}
success: {steps: 2000}
outputs: {model: out/model}
# With a snapshot after every step, a failure repeats at most one. That costs about 6 % of these short steps; the default costs far less.
checkpoint: {every_steps: 100, snapshot_every_steps: 1, keep_last: 3}
