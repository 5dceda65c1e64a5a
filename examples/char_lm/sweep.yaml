# Tries 27 combinations. All stop at step 40, the best 9 go on to step 120, 3 to step 360, and one to the end.
name: char-lm-sweep
framework: pytorch
command: [python, train.py, --steps, "540", --learning-rate, $LR, --width, $WIDTH, --layers, $LAYERS]
env: {OMP_NUM_THREADS: "1"}
success: {steps: 540}
sweep:
  parameters: {LR: [0.0002, 0.001, 0.005], WIDTH: [16, 32, 64], LAYERS: [1, 2, 3]}
  max_parallel: 2
  metric: {name: loss, goal: minimize}  # all members see the same batches
  halving: {min_steps: 40, factor: 3}  # after the warm-up of the learning rate
