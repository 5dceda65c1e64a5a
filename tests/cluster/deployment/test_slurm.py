"""Jobs in a real Slurm allocation: `deploy/slurm/keepstep.sbatch` on machines made of namespaces."""

import shutil
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import SCRIPTS, wait_for
from tests.cluster.deployed import ROOT, open_environment
from tests.cluster.hosts import NEEDS_HOSTS, Hosts, booted

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.exhaustive,
    NEEDS_HOSTS,
    pytest.mark.skipif(not all(map(shutil.which, ("slurmctld", "slurmd", "munged"))), reason="needs Slurm: apt install slurm-wlm"),
]
MACHINES = 2
SLURM_CONF = """
ClusterName=test
SlurmctldHost=host-1({head})
SlurmUser=root
AuthInfo=cred_expire=30
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
ReturnToService=2
KillWait=20
StateSaveLocation=/var/lib/slurm-state
SlurmdSpoolDir=/var/lib/slurm-node
{nodes}
PartitionName=main Nodes=ALL Default=YES
"""
JOB = """
name: training
working_dir: .
framework: pytorch
command: [python, train.py]
env: {OMP_NUM_THREADS: "1", ENOUGH: /srv/enough, STEP_S: "0.05"}
resources: {nodes: 2, processes_per_node: 1, cpus_per_node: 1, memory_gb: 1}
checkpoint: {every_steps: 20, snapshot_every_steps: 1}
"""


class Slurm:
    """A Slurm cluster whose user ``ada`` has her home folder on all machines."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts, self.home = hosts, hosts.shared / "ada"

    def install(self) -> None:
        numbers = range(1, MACHINES + 1)
        nodes = "\n".join(f"NodeName=host-{n} NodeAddr={self.hosts.address(n)} CPUs=2 RealMemory=4000" for n in numbers)
        settings = SLURM_CONF.format(head=self.hosts.address(1), nodes=nodes)
        for number in numbers:
            open_environment(self.hosts, number)
            self.hosts.run(number, f"cat > /etc/slurm/slurm.conf <<'END'\n{settings}\nEND")
            self.hosts.run(number, "echo CgroupPlugin=cgroup/v1 > /etc/slurm/cgroup.conf; mkdir -p /var/lib/slurm-node")
            self.hosts.run(number, "useradd --uid 4000 --home-dir /srv/ada --shell /bin/bash ada")
            self.hosts.run(number, "systemctl start munge")
        self.hosts.run(1, "install -d -o ada -m 700 /srv/ada; mkdir -p /var/lib/slurm-state; systemctl start slurmctld")
        for number in numbers:
            self.hosts.run(number, "systemctl start slurmd")
        wait_for("all machines are idle", lambda: self.as_ada('sinfo --noheader --format="%D %t"').split() == [str(MACHINES), "idle"], 60)
        (self.home / "project").mkdir()
        shutil.copy(SCRIPTS / "trains.py", self.home / "project" / "train.py")
        (self.home / "project" / "job.yaml").write_text(JOB)

    def as_ada(self, command: str) -> str:
        """Run a command in her home folder on the first machine."""
        own = "HOME=/srv/ada USER=ada PATH=/usr/bin:/bin KEEPSTEP_ENV=/opt/keepstep"
        return self.hosts.run(1, f"cd /srv/ada; runuser -u ada -- env -i {own} bash -euc '{command}'")

    def submit(self, options: str, specs: str) -> int:
        return int(self.as_ada(f"sbatch --parsable {options} {ROOT}/deploy/slurm/keepstep.sbatch {specs}"))

    def state(self, allocation: int) -> str:
        return self.as_ada(f"squeue --noheader --states=all --format=%T --jobs={allocation}").strip()

    def steps(self) -> list[int]:
        """Return all steps that rank 0 has made, in all allocations."""
        notes = list(self.home.glob("keepstep/storage/jobs/*/work/steps-0"))
        return [int(line) for note in notes for line in note.read_text().splitlines()]

    def output(self) -> str:
        return "\n".join(path.read_text() for path in self.home.glob("slurm-*.out"))


@pytest.fixture(scope="module")
def slurm() -> Iterator[Slurm]:
    with booted(MACHINES) as hosts:
        slurm = Slurm(hosts)
        slurm.install()
        yield slurm


def leftovers(slurm: Slurm) -> str:
    """Return what an allocation has left on the machines: processes of ada and her files in shared memory."""
    return "".join(slurm.hosts.run(n, "pgrep -u ada -a || true; ls -A /dev/shm; ls -d /tmp/ks-* 2> /dev/null || true") for n in range(1, 3))


def test_a_job_saves_before_the_time_limit_and_continues_in_the_next_allocation(slurm: Slurm) -> None:
    """Slurm warns 90 s before the end, or up to a minute earlier. No step is lost."""
    allocation = slurm.submit("--time=4 --signal=B:USR1@90", "project/job.yaml")
    wait_for("it waits for the next allocation", lambda: slurm.state(allocation) == "PENDING" and slurm.steps(), 240)
    steps = slurm.steps()
    wait_for("training goes on", lambda: len(slurm.steps()) > len(steps), 180)
    (slurm.hosts.shared / "enough").touch()
    wait_for("the allocation ends with its last job", lambda: slurm.state(allocation) == "COMPLETED", 120)
    later = slurm.steps()[len(steps) :]
    if later[0] == steps[-1]:  # the job repeats that step to verify its resume
        del later[0]
    assert steps + later == list(range(1, later[-1] + 1)), "each step was made once"
    assert "SUCCEEDED" in slurm.output()
    wait_for("nothing is left", lambda: not leftovers(slurm), 30)
