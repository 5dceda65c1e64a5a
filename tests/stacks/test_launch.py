"""The launcher preloads the real libraries, and turns accelerate's config file into DeepSpeed."""

import asyncio
from contextlib import closing
from pathlib import Path

from tests.keepstep.warm import WarmLauncher
from tests.workers.local_ranks import ranked

SCRIPT = """
import sys
wanted = {"datasets", "peft", "trl.trainer.sft_trainer", "deepspeed", "torch._inductor.compile_fx"}
print("missing", wanted - sys.modules.keys())
import sklearn.svm, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

def main():
    import accelerate, datasets, peft
    from trl import SFTTrainer
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # it would compile for a minute
    state = accelerate.Accelerator().state
    print("uses", state.distributed_type.value, state.deepspeed_plugin.zero_stage, state.deepspeed_plugin.gradient_accumulation_steps)

main()
"""
CONFIG = (
    "{distributed_type: DEEPSPEED, num_processes: 1, num_machines: 1, deepspeed_config: {zero_stage: 1, gradient_accumulation_steps: 3}}"
)


def test_each_rank_names_its_own_cache_files(tmp_path: Path) -> None:
    code = "import sys; assert 'datasets' in sys.modules; import datasets.fingerprint as f; print('name=', f.generate_random_fingerprint())"
    (script := tmp_path / "names.py").write_text(code)
    with closing(WarmLauncher(tmp_path, str(script))) as warm:
        assert len({lines["name="] for _ in range(2) for lines in warm.run(None, 2, "", [0, 0])}) == 4


def test_a_rank_starts_with_its_libraries_and_with_deepspeed_turned_on(tmp_path: Path) -> None:
    (config := tmp_path / "zero.yaml").write_text(CONFIG)
    command = ("accelerate", "launch", f"--config_file={config}", "case.py")
    env = {"DS_ACCELERATOR": "cpu"}

    async def case() -> str:
        async with ranked(tmp_path, SCRIPT, command=command, framework="pytorch", env=env) as one:
            await one.all_ended()
            assert not list(one.context.notes)
            return one.log(0)

    log = asyncio.run(case())
    assert "missing set()" in log
    assert "uses DEEPSPEED 1 3" in log, log
