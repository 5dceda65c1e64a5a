# Tries 9 combinations, two at a time, and ranks them. halving.py stops weak jobs early instead.
name: char-lm-sweep
framework: pytorch
command: [python, train.py, --steps, "540", --learning-rate, $LR, --width, $WIDTH]
env: {OMP_NUM_THREADS: "1"}
success: {steps: 540}
sweep:
  parameters: {LR: [0.0002, 0.001, 0.005], WIDTH: [16, 32, 64]}
  max_parallel: 2
  metric: {name: loss, goal: minimize}  # all jobs see the same batches
