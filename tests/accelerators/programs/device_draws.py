"""Makes one more step with any number of ranks on any device, and prints what it draws there and where its tensors are."""

import torch

import keepstep

run = keepstep.start()
torch.manual_seed(0 if run.steps else run.rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, bias=False).to(run.device))
optimizer = torch.optim.Adam(model.parameters(), torch.tensor(0.1, device=run.device), capturable=run.device.type != "cpu")
state = {"given": torch.zeros(0, device=run.device)}
run.restore(model=model, optimizer=optimizer, state=state, elastic=True)
ones = torch.ones(2, device=run.device)
model(ones).backward()
optimizer.step()
optimizer.zero_grad()
state["given"] = torch.cat([state["given"], ones])
print(f"drawn= {torch.rand(2, device=run.device).tolist()}")
print(f"given= {state['given'].device} {len(state['given'])}")
print(f"new= {state.setdefault('new', ones).device}")
run.step()
