# Tries 27 combinations. All stop at step 20, the best 9 go on to step 60, 3 to step 180, and one to the end.
name: char-lm-sweep
framework: pytorch
command: [python, train.py, --steps, "540", --learning-rate, $LR, --width, $WIDTH, --batch-size, $BATCH]
working_dir: .
env: {OMP_NUM_THREADS: "1"}
success: {steps: 540}
sweep:
  parameters: {LR: [0.0002, 0.001, 0.005], WIDTH: [16, 32, 64], BATCH: [4, 8, 16]}
  max_parallel: 2
  metric: {name: loss, goal: minimize}
  halving: {min_steps: 20, factor: 3}
