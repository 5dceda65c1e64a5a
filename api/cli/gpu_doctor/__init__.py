"""`keepstep doctor --gpu`: the acceptance test for a machine with GPUs."""
