"""Runs torchtitan 0.5 with KeepStep's exact resume. It takes the arguments of ``python -m torchtitan.train``."""

from types import SimpleNamespace

from torchtitan.train import main
from torchtitan.trainer import Trainer

import keepstep


class ResumableTrainer(Trainer):
    def train(self):
        engine, optim = self.engine, self.engine.optim
        self.run = keepstep.start()  # it uses the process group that torchtitan has created
        if self.run.steps == 0:
            engine.load_checkpoint()  # for example, pretrained weights
        engine.load_checkpoint = lambda: False  # it would replace the restored state with an older one

        # The average is an Optimizer only in name, so hand over just its state.
        ema = optim.ema and SimpleNamespace(state_dict=optim.ema.state_dict, load_state_dict=optim.ema.load_state_dict)
        self.run.restore(engine=engine, optimizers=[*optim.optimizers], schedules=[*optim.lr_schedulers], ema=ema, data=self.dataloader)
        self.first_step = engine.num_completed_steps + 1
        super().train()

    def should_continue_training(self):
        if self.engine.num_completed_steps >= self.first_step:
            self.run.step()  # here, because torchtitan saves and validates after train_step
        return super().should_continue_training() and not self.run.should_stop


if __name__ == "__main__":
    Trainer.Config.build = lambda config: ResumableTrainer(config)
    main()
