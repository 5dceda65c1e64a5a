"""The large training with KeepStep's API."""

from large_training import LargeTraining

import keepstep


def main() -> None:
    run = keepstep.start()
    training = LargeTraining()
    run.restore(model=training.model, optimizer=training.optimizer)
    while not run.should_stop:
        training.backward(run.steps + 1)
        training.optimizer.step()
        run.step()
        training.finished(run.steps, run._snapshots.newest_step)


if __name__ == "__main__":
    main()
