"""Resumes in bfloat16, with and without faults, and prints the verdicts."""

from benchmarks.verification import SETUPS, count_verdicts

verdicts = count_verdicts(SETUPS["bfloat16, AdamW, noise 2^-8"], rounds=1, right_per_round=1)
print("right=", *verdicts.pop("none"))
print("faults=", *set().union(*verdicts.values()))
