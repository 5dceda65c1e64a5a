"""KeepStep on machines of namespaces, installed by the commands in the README."""

import re
import shlex
import ssl
import sys
from collections.abc import Iterable
from pathlib import Path

import httpx

from tests.cluster.conftest import Server, wait_for
from tests.cluster.hosts import Hosts
from tests.orchestrator.database.postgres import find_postgres_programs

ROOT = Path(__file__).parents[2]
BUCKET = "s3://keepstep"
S3_PORT = 5000
HOME = "/var/root"  # /root has the files of the machine that runs the tests
STATE_DIR = f"{HOME}/.local/state/keepstep"


def documented_commands(page: str, heading: str) -> list[str]:
    """Return the shell commands in a section of a page, one string for each block."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```sh\n(.*?)\n```$", section, re.M | re.S)


def open_environment(hosts: Hosts, number: int) -> None:
    """Let everybody on a machine read this environment, and put it where the pages install KeepStep."""
    folders = {str(folder) for path in (ROOT, Path(sys.prefix), Path(sys.base_prefix)) for folder in path.parents}
    hosts.run(number, f"chmod a+rx {' '.join(folders)}; ln -sfn {sys.prefix} /opt/keepstep")


class ReadmeCluster(Server):
    """Machine 1 is the server. Storage is a folder that all machines share."""

    def __init__(self, hosts: Hosts) -> None:
        super().__init__(hosts.folder)
        self.hosts = hosts
        self.storage = hosts.shared / "storage"
        self.join_line = ""
        blocks = [block.replace("10.0.0.1", hosts.address(1)) for block in documented_commands("README.md", "Add machines")]
        self._install, self._up, self._join, self.check_and_train = blocks

    def install_program(self, number: int) -> None:
        """The machines use this environment instead of ``pip install``."""
        pip, link = self._install.splitlines()
        assert "pip install" in pip
        open_environment(self.hosts, number)
        self.run(number, f"mkdir -m 700 {HOME}; rm -f /usr/local/bin/keepstep; {link}")

    def start_server(self, variables: str = "", options: str = "") -> None:
        output = self.run(1, f"{variables} {self._up.replace('/mnt/shared/keepstep', '/srv/storage')} {options}")
        (self.join_line,) = re.findall(r"^keepstep join .*", output, re.M)
        assert re.sub(r"--token \S+", "--token TOKEN", self.join_line) == self._join
        trust = ssl.create_default_context(cadata=self.run(1, f"cat {STATE_DIR}/server.crt"))
        headers = {"Authorization": f"Bearer {self.run(1, f'cat {STATE_DIR}/token').strip()}"}
        self.http = httpx.Client(base_url=self.join_line.split()[2], headers=headers, verify=trust, timeout=30)

    def wait_for_nodes(self, numbers: Iterable[int]) -> None:
        ready = [(f"host-{number}", "READY") for number in numbers]
        wait_for("the server is ready", self._is_ready, 120)
        wait_for("all nodes are ready", lambda: sorted((node["name"], node["state"]) for node in self.get("/nodes")["items"]) == ready, 120)

    def run(self, number: int, script: str) -> str:
        """Run a script as in a new login of root."""
        login = f"env -i HOME={HOME} LANG=C.UTF-8 PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        return self.hosts.run(number, f"cd {ROOT}; {login} bash -euc {shlex.quote(script)}", 400)

    def crash_server(self) -> None:
        """Kill the server's process, and wait until systemd has replaced it."""
        self.run(1, "systemctl kill --kill-who=main --signal=KILL keepstep-server")
        wait_for("the server is back", self._is_ready, 120)

    def _is_ready(self) -> bool:
        try:
            return self.http.get("/readyz").status_code == 200
        except httpx.HTTPError:
            return False


class PostgresS3Cluster(ReadmeCluster):
    """Machine 1 also has PostgreSQL and an S3 server, and does not train."""

    def __init__(self, hosts: Hosts, workers: int) -> None:
        super().__init__(hosts)
        self.workers = range(2, workers + 2)

    def install(self, variables: str = "") -> None:
        """``variables``: assignments for the server's environment, as in a shell."""
        for number in (1, *self.workers):
            self.install_program(number)
            self._write_s3_files(number)
        self.run(2, "sed -i 's/.* host-2$/127.0.1.1 host-2/' /etc/hosts")  # as on Debian; other machines cannot reach this address
        self.run(3, "sed -i '/ host-3$/d' /etc/hosts")  # a name that does not resolve
        self._start_databases()
        self.start_server(f"{variables} KEEPSTEP_DATABASE_URL=postgresql://keepstep@127.0.0.1/postgres", "--nodes 0")
        for number in self.workers:
            self.run(number, self.join_line)
        self.wait_for_nodes(self.workers)

    def _write_s3_files(self, number: int) -> None:
        config = f"[default]\nregion = us-east-1\nendpoint_url = http://{self.hosts.address(1)}:{S3_PORT}\n"
        secret = "[default]\naws_access_key_id = test\naws_secret_access_key = test\n"
        self.run(number, f"mkdir ~/.aws; cd ~/.aws; printf '{config}' > config\nprintf '{secret}' > credentials")

    def _start_databases(self) -> None:
        """Start PostgreSQL and an S3 server with an empty bucket."""
        programs = find_postgres_programs()
        self.run(1, "useradd --system --create-home --home-dir /var/lib/databases keepstep")
        start = "systemd-run --quiet --uid=keepstep --working-directory=/var/lib/databases"
        self.run(1, f"cd /var/lib/databases; runuser -u keepstep -- {programs}/initdb -D db -A trust")
        self.run(1, f"{start} --unit=postgres {programs}/postgres -D db -k /tmp")
        self.run(1, f"{start} --unit=s3 /opt/keepstep/bin/moto_server -H {self.hosts.address(1)} -p {S3_PORT}")
        bucket = f"http://{self.hosts.address(1)}:{S3_PORT}/{BUCKET.removeprefix('s3://')}"
        wait_for("the bucket", lambda: self._create_bucket(bucket), 60)

    def _create_bucket(self, bucket: str) -> bool:
        try:
            return httpx.put(bucket).is_success
        except httpx.HTTPError:
            return False
