"""Plain loops with DeepSpeed (option ``zeroN``) or FSDP. See ``sharded_training``."""

import contextlib
from functools import partial

import torch
from sharded_training import STEPS, Block, Net, batch, deepspeed_config, options, report, seed
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, ShardingStrategy, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

import keepstep

WINDOW, RATE = 3 if "accumulates" in options else 1, 0.002 if "new_rate" in options else 0.01


def with_deepspeed(net, **parts):
    import deepspeed

    config = deepspeed_config() | {"gradient_accumulation_steps": WINDOW, "gradient_clipping": 1.0, "bf16": {"enabled": "bf16" in options}}
    config["fp16"] = {"enabled": "fp16" in options, "initial_scale_power": 10, "loss_scale_window": 2}
    config["data_types"] = {"grad_accum_dtype": "fp32" if "fp32_gradients" in options else None}
    if "offload" in options or "muon" in options:  # DeepSpeed builds its own optimizer
        given, settings = {"model_parameters": net.parameters()}, {"lr": RATE, "torch_adam": "muon" in options}
        config["optimizer"] = {"type": "Muon" if "muon" in options else "AdamW", "params": settings}
        config["scheduler"] = {"type": "WarmupLR", "params": {"warmup_num_steps": 9, "warmup_max_lr": RATE}}
    else:
        groups = [{"params": [p for p in net.parameters() if p.ndim == ndim], "weight_decay": ndim / 10} for ndim in (1, 2)]
        base = torch.optim.AdamW(groups, RATE)
        given = {"optimizer": base, "lr_scheduler": torch.optim.lr_scheduler.StepLR(base, 3, 0.7)}
    engine, optimizer, _, scheduler = deepspeed.initialize(model=net, config=config, **given)
    parts |= {"optimizer": optimizer, "base": engine.basic_optimizer, "scheduler": scheduler} if "all_parts" in options else {}
    evaluate(engine)
    run.restore(model=net if "inner" in options else engine, elastic="elastic" in options, **parts)
    while run.steps < STEPS and not run.should_stop:
        loss = engine(**batch())["loss"]
        if "teacher" in parts:
            loss = loss * torch.no_grad()(parts["teacher"])(**batch())["loss"]
        engine.backward(loss * (1e6 if "fp16" in options and run.steps in (2, 6, 8) else 1))  # an overflow
        if "by_hand" not in options or run.steps % 3 == 2:
            engine.step()
        if "clamps" in options:
            with deepspeed.zero.GatheredParameters(net.gain, modifier_rank=0, enabled="gathers" in options):
                net.gain.data.clamp_(max=0.5)
        evaluate(engine)
        run.step(loss=loss)
    print("\nrate=", engine.get_lr()[0], "\nskipped=", engine.skipped_steps)
    scale = "fp16" in options and getattr(optimizer, "loss_scale_config", optimizer).cur_scale
    report(net, engine.global_steps, engine.global_samples, engine.skipped_steps, scale)
    return engine


def in_two_stages(net):
    with_deepspeed(Net(), teacher=(first := with_deepspeed(net)).module)
    first.destroy()


def with_fsdp(net):
    model = FullyShardedDataParallel(
        net,
        auto_wrap_policy=ModuleWrapPolicy([Block]),
        device_id=run.device,
        use_orig_params="orig" in options,
        sharding_strategy=ShardingStrategy.SHARD_GRAD_OP if "gradients_only" in options else None,
        mixed_precision=MixedPrecision(*[torch.bfloat16] * 3) if "bf16" in options else None,
    )
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    evaluate(model)
    run.restore(model=net if "inner" in options else model, optimizer=optimizer, elastic="elastic" in options)
    while run.steps < STEPS and not run.should_stop:
        updates = (run.steps + 1) % WINDOW == 0
        with contextlib.nullcontext() if updates else model.no_sync():
            loss = model(**batch(run.device))["loss"]
            loss.backward()
        if updates:
            optimizer.step()
            optimizer.zero_grad()
            evaluate(model)
        run.step(loss=loss)
        if "clamps" in options:
            for param in model.parameters():
                param.data.clamp_(-0.3, 0.3)
    report(model)


@contextlib.contextmanager
def no_sync(model):
    model.set_requires_gradient_sync(False)
    yield
    model.set_requires_gradient_sync(True)


def with_two_optimizers(net):
    """The critic is updated at each step, and the model at every third."""
    shard = partial(FullyShardedDataParallel, device_id=run.device, use_orig_params="orig" in options)
    shard, unsynced = (fully_shard, no_sync) if "version2" in options else (shard, FullyShardedDataParallel.no_sync)
    model, critic = shard(net.requires_grad_()), shard(Net().requires_grad_())
    slow, fast = (torch.optim.AdamW(each.parameters(), RATE) for each in (model, critic))
    run.restore(model=model, critic=critic, slow=slow, fast=fast)
    while run.steps < STEPS:
        updates = run.steps % 3 == 2
        with contextlib.nullcontext() if updates or "synced" in options else unsynced(model):
            (loss := model(**batch())["loss"] * critic(**batch())["loss"]).backward()
        for optimizer in (fast, slow) if updates else (fast,):
            optimizer.step()
            optimizer.zero_grad()
        evaluate(critic)
        run.step(loss=loss)
    report(model)


@torch.no_grad()
def evaluate(model):
    """It leaves some parameters gathered."""
    if "evaluates" in options:
        model.eval()
        model(**batch(run.device))
        model.train()


run = keepstep.start()
seed()
LOOPS = {"critic": with_two_optimizers, "fsdp": with_fsdp, "stages": in_two_stages}
next((loop for option, loop in LOOPS.items() if option in options), with_deepspeed)(Net())
