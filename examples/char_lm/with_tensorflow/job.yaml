name: char-lm-tensorflow
framework: tensorflow
strategy: multi_worker_mirrored
command: [python, with_tensorflow/train.py, --steps, "2000"]
working_dir: ..  # has the text
resources: {nodes: 2}
success: {steps: 2000}
checkpoint: {every_steps: 100, snapshot_every_steps: 1, keep_last: 3}
