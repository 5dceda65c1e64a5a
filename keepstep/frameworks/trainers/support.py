from keepstep.frameworks.trainers.training import TrainerPatches, Unsupported, in_job
