"""The benchmark training for torchrun, which also runs unmodified with KeepStep. Rank 0 saves the state to a file after every step."""

import os

import torch.distributed as dist
from training import Training

FOLDER = os.environ["BENCH_FOLDER"]
FILE = f"{FOLDER}/saved.pt"


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    training = Training(rank, FOLDER)
    step = training.load(FILE) if os.path.exists(FILE) else 0
    while step != int(os.environ.get("BENCH_STEPS", -1)):
        step += 1
        training.train()
        if rank == 0:
            training.save(FILE + ".new", step)
            os.replace(FILE + ".new", FILE)
        training.finished(step)


if __name__ == "__main__":
    main()
