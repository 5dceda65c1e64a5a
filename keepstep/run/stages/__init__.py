"""Several trainings in one job, such as pretraining and fine-tuning, folds or seeds.

Each call of ``run.restore`` begins a stage. A restart runs the script from the top, so it passes
through the finished stages again. Each snapshot therefore also holds the final state of the other
stages. A finished stage gets that back, and its loop has nothing left to do.

``run.steps`` counts the steps of one stage. Snapshots, checkpoints and metrics use the job's step,
which counts those of all stages.
"""
