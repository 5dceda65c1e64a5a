name: char-lm-jax
framework: jax
command: [python, with_jax/train.py, --steps, "2000"]
working_dir: ..  # includes the data
resources: {nodes: 2}
success: {steps: 2000}
checkpoint: {every_steps: 100, snapshot_every_steps: 1, keep_last: 3}
