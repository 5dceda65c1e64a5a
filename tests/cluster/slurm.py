"""A real Slurm on machines made of namespaces, with the short timeouts that tests need."""

import shlex
import shutil

import pytest

from tests.cluster.conftest import wait_for
from tests.cluster.deployed import open_environment
from tests.cluster.hosts import Hosts

NEEDS_SLURM = pytest.mark.skipif(not all(map(shutil.which, ("slurmctld", "slurmd", "munged"))), reason="needs Slurm: apt install slurm-wlm")
COMPUTE_HOSTS = (1, 2, 3)
LOGIN_HOST = 4  # it also runs the controller
GRACE_S = 30
# A requeued job waits for cred_expire.
SETTINGS = """
ClusterName=test
SlurmctldHost=host-{login}
SlurmUser=root
AuthInfo=cred_expire=5
SlurmdTimeout=15
SchedulerParameters=sched_interval=1,batch_sched_delay=0,bf_interval=2
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
MpiDefault=none
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
StateSaveLocation=/var/lib/slurm-state
SlurmdSpoolDir=/var/lib/slurm-node
SlurmdParameters=config_overrides
NodeName=host-[1-3] CPUs=2 RealMemory=4000
PartitionName=main Nodes=ALL Default=YES PriorityTier=1 GraceTime={grace_s}
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""


class Slurm:
    """Three compute nodes and a login node. The user ``ada`` has no root, and her home folder is on all of them."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts, self.home = hosts, hosts.shared / "ada"
        self._powered = {LOGIN_HOST, *COMPUTE_HOSTS}

    def install(self) -> None:
        settings = SETTINGS.format(login=LOGIN_HOST, grace_s=GRACE_S)
        for number in (LOGIN_HOST, *COMPUTE_HOSTS):
            open_environment(self.hosts, number)
            self.hosts.run(number, f"cat > /etc/slurm/slurm.conf <<'END'\n{settings}\nEND")
            self.hosts.run(number, "echo CgroupPlugin=cgroup/v1 > /etc/slurm/cgroup.conf; mkdir -p /var/lib/slurm-{node,state}")
            self.hosts.run(number, "useradd --uid 4000 --home-dir /srv/ada --shell /bin/bash ada; install -d -o ada -m 700 /srv/ada")
            daemon = "slurmctld" if number == LOGIN_HOST else "slurmd"
            self.hosts.run(number, f"systemctl start munge {daemon}")
        self.wait_until_idle()

    def power_off(self, number: int) -> None:
        self.hosts.power_off(number)
        self._powered.remove(number)

    def reset(self) -> None:
        """Cancel all jobs, bring back all nodes, and delete ada's files on their own disks."""
        self.run("scancel --user=ada")
        for number in set(COMPUTE_HOSTS) - self._powered:
            self.hosts.boot(number)
            self.hosts.run(number, "systemctl start munge slurmd")
            self._powered.add(number)
        self.wait_until_idle()
        for number in self._powered:
            self.hosts.run(number, "find /tmp /dev/shm -user ada -delete")

    def list_leftovers(self) -> list[str]:
        """Return ada's processes and temporary files on the machines that have power.

        PyTorch's cache and the folders of a data loader's killed workers do not count, because they also stay under torchrun.
        """
        script = (
            "pgrep --list-full --euid ada || true; find /tmp /dev/shm -user ada -prune ! -name 'torchinductor_*' ! -name 'pymp-*' -print"
        )
        return [f"host-{number}: {line}" for number in sorted(self._powered) for line in self.hosts.run(number, script).splitlines()]

    def wait_until_idle(self) -> None:
        idle = [str(len(COMPUTE_HOSTS)), "idle"]
        wait_for("all nodes are idle", lambda: self.run("sinfo --noheader --partition=main --format='%D %t'").split() == idle, 90)

    def run(self, script: str, limit_s: float = 60) -> str:
        """Run a script as ada, in her home folder on the login node."""
        login = "HOME=/srv/ada USER=ada LANG=C.UTF-8 PATH=/opt/keepstep/bin:/usr/bin:/bin"
        return self.hosts.run(LOGIN_HOST, f"cd /srv/ada; runuser -u ada -- env -i {login} bash -euc {shlex.quote(script)}", limit_s)

    def describe(self, job: str) -> dict[str, str]:
        """Return the fields of ``scontrol show job``."""
        return dict(word.split("=", 1) for word in self.run(f"scontrol --oneliner show job {job}").split() if "=" in word)
