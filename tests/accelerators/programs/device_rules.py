"""Checks the rule of the simulated device that the argument names."""

import ctypes
import os
import signal
import sys

import simulated_device
import torch
import torch.distributed as dist
from simulated_device import StreamRace, counts


def refused(words, call, kind=RuntimeError):
    try:
        call()
    except kind as error:
        return words in str(error)
    return False


def in_fork(call):
    """Return the exit code of a fork: 0 if ``call`` returns something true, negative for a signal."""
    if (pid := os.fork()) == 0:
        signal.signal(signal.SIGSEGV, signal.SIG_DFL)
        try:
            os._exit(0 if call() else 1)
        finally:
            os._exit(2)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def separate_memory():
    values = torch.ones(2, device="sim:0")
    assert refused("same device", lambda: values + torch.ones(2))
    assert refused("same device", lambda: values + values.to("sim:1"))
    assert (values + torch.tensor(1)).tolist() == [2, 2]
    address = values.data_ptr()
    assert in_fork(lambda: ctypes.string_at(address, 8)) == -signal.SIGSEGV


def race_check():
    values, side = torch.ones(2, device="sim"), torch.Stream()
    with side:
        assert refused("does not wait", values.clone, StreamRace)
    side.wait_stream(torch.accelerator.current_stream())
    with side:
        values.clone()
    assert refused("does not wait", values.zero_, StreamRace)
    side.synchronize()
    values.zero_()


def late_pinned_copy():
    target = torch.zeros(2)
    simulated_device.pin(target.data_ptr(), target.nbytes)
    target.copy_(torch.ones(2, device="sim"), non_blocking=True)
    event = torch.accelerator.current_stream().record_event()
    assert (event.query(), target.tolist()) == (False, [0, 0])
    assert (event.query(), target.tolist()) == (True, [1, 1])
    assert (counts["pinned_bytes"], counts["pageable_bytes"]) == (8, 0)


def own_random_state():
    torch.manual_seed(1)
    of_cpu, of_device = torch.get_rng_state(), torch.sim.get_rng_state()
    first = torch.rand(4, device="sim").tolist()
    assert torch.equal(torch.get_rng_state(), of_cpu)
    assert torch.rand(4, device="sim:1").tolist() == first != torch.rand(4).tolist()
    assert torch.rand(4, device="sim").tolist() != first
    torch.sim.set_rng_state(of_device)
    torch.rand(4, device="sim", generator=torch.Generator("sim"))
    assert torch.rand(4, device="sim").tolist() == first


def poisoned_fork():
    uses = (lambda: torch.ones(1, device="sim"), lambda: torch.accelerator.set_device_index(0), torch.accelerator.synchronize)

    def poisons(call):
        call()
        return all(in_fork(lambda use=use: refused("forked subprocess", use)) == 0 for use in uses)

    os.environ.pop("PYTORCH_NVML_BASED_CUDA_CHECK", None)
    assert in_fork(lambda: poisons(torch.accelerator.device_count)) == 1
    assert in_fork(lambda: poisons(lambda: torch.manual_seed(1))) == 1
    assert all(in_fork(lambda call=call: poisons(call)) == 0 for call in (*uses, torch.accelerator.is_available))


def device_count():
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    assert in_fork(lambda: not torch.accelerator.is_available() and refused("No sim GPUs", lambda: torch.ones(1, device="sim"))) == 0
    os.environ["CUDA_VISIBLE_DEVICES"] = "5,3,-1,2"
    torch.accelerator.set_device_index(1)
    os.environ["CUDA_VISIBLE_DEVICES"] = "0,1,2"  # too late
    assert torch.accelerator.device_count() == 2
    for use in (torch.accelerator.set_device_index, torch.accelerator.current_stream, lambda index: torch.ones(1).to(index)):
        assert refused("invalid device ordinal", lambda use=use: use(2))
    assert torch.ones(1, device="sim").device.index == 1
    torch.accelerator.empty_cache()


def collectives_refuse_cpu_tensors():
    dist.init_process_group("simccl", store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(torch.ones(1, device="sim"))
    assert refused("device type cpu", lambda: dist.all_reduce(torch.ones(1)))


def wait_counter():
    values, places = torch.ones(2, device="sim"), torch.arange(2, device="sim")
    (values[places] * 2).sum()
    torch.ones(2).to("sim", non_blocking=True)
    assert counts["syncs"] == 0
    waits = (values[0].item, values.cpu, values.nonzero, lambda: values[values > 0], lambda: torch.ones(2).to("sim"), torch.sim.synchronize)
    for count, call in enumerate(waits, 1):
        call()
        assert counts["syncs"] == count, call


globals()[sys.argv[1]]()
