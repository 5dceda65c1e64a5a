name: char-lm-mirrored
framework: tensorflow
strategy: mirrored
command: [python, with_tensorflow/train.py, --steps, "2000"]
working_dir: ..  # has the text
resources: {nodes: 1, devices_per_node: 2}
checkpoint: {every_steps: 100, snapshot_every_steps: 1, keep_last: 3}
