"""Does what ``python -m keepstep.run.probe`` does, but a busy machine cannot end the measurement early."""

from keepstep.run import probe

probe.LIMIT_S = 120.0
probe.main()
