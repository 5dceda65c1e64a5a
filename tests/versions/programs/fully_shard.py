from common import print_weights
from ddp import train
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

weights = train(lambda network: fully_shard(network, mesh=init_device_mesh("cpu", (2,))))
print_weights(weight.full_tensor() for weight in weights)
