import torch
from common import BATCH, INPUTS, STEPS, TARGETS, inside_step, print_versions, print_weights
from torch_network import build_network, compute_loss

import keepstep
from keepstep.data import Batches


def train(parallelize):
    print_versions(torch)
    run = keepstep.start()
    model = parallelize(build_network())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    data = Batches((INPUTS, TARGETS), batch_size=BATCH, seed=1)
    run.restore(model=model, optimizer=optimizer, schedule=schedule, data=data)
    batches = data.forever()
    while run.steps < STEPS:
        loss = compute_loss(model, *next(batches))
        loss.backward()
        inside_step(run.steps + 1)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        run.step(loss=loss)
    return model.state_dict().values()


if __name__ == "__main__":
    print_weights(train(torch.nn.parallel.DistributedDataParallel))
