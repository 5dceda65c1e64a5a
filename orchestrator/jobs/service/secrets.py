"""Job secrets.

They are stored encrypted, and decrypted only for their group. A group never starts without all its
job's secrets.
"""

from collections.abc import Collection, Iterable, Mapping

from keepstep.common.secrets import MIN_BYTES
from orchestrator.accounts.model import Project
from orchestrator.database.vault import FernetVault
from orchestrator.errors import Locked, Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.store.sql_store import SqlStore
from workers.contract.secrets import Secrets

REMEDY = (
    "restart the server with its original key (KEEPSTEP_SECRETS_KEY or secrets.key), "
    "or cancel the job and submit it again"
)


def masking_warnings(values: Mapping[str, str]) -> list[str]:
    """Return a warning if some of these secrets are too short to be masked."""
    short_names = ", ".join(
        sorted(name for name, value in values.items() if len(value.encode()) < MIN_BYTES)
    )
    if not short_names:
        return []
    warning = (
        f"secrets: logs and messages can show {short_names}, "
        f"because masking needs {MIN_BYTES} bytes; use longer values"
    )
    return [warning]


class JobSecrets:
    """Encrypts, decrypts and merges the secrets of jobs."""

    def __init__(self, store: SqlStore, vault: FernetVault) -> None:
        self._store = store
        self._vault = vault
        # Why the secrets of a waiting job cannot be decrypted, by ``_identify_secrets``.
        self._problems: dict[tuple[object, ...], str | None] = {}

    def seal(self, values: Mapping[str, str]) -> str | None:
        """Encrypt secrets.

        None if there are none. Raises Unavailable if the server has no usable key.
        """
        try:
            return self._vault.seal(values) if values else None
        except Locked as error:
            raise Unavailable(f"secrets cannot be encrypted: {error}") from error

    def decrypt_for_job(self, job_id: str, names: Iterable[str]) -> Secrets:
        """Return the job's secrets.

        Raises Locked if one of ``names`` is missing or cannot be decrypted.
        """
        wanted = set(names)
        if not wanted:
            return Secrets()
        sealed = self._store.sealed(job_id)
        values = {} if sealed is None else self._vault.open(sealed)
        missing = sorted(wanted - values.keys())
        if missing:
            raise Locked(f"the database does not have {', '.join(missing)}")
        return Secrets(values)

    def decrypt_for_group(
        self, job_id: str, own_names: Iterable[str], project_names: Collection[str]
    ) -> Secrets:
        """Return the job's own secrets, and those of ``project_names`` that its project still has.

        Raises Locked.
        """
        values = dict(self.decrypt_for_job(job_id, own_names).values)
        project = self._store.projects.of_job(job_id) if project_names else None
        if project is None:
            return Secrets(values)
        for name in sorted(project.sealed_secrets.keys() & project_names):
            try:
                values |= self._vault.open(project.sealed_secrets[name])
            except Locked as error:
                remedy = f"keepstep project set {project.name} --secret {name}"
                raise Locked(f"{error}. An admin can replace {name} with `{remedy}`") from error
        return Secrets(values)

    def merge(self, parent: Job, names: Iterable[str], new: Mapping[str, str]) -> str | None:
        """Return the encrypted secrets of a changed or retried job, or None if it has none.

        ``names`` are all the secrets that it needs. Those that ``new`` lacks keep their values from
        ``parent``, which is the job before the change. Raises Locked, Unavailable.
        """
        # Nothing changes, so reuse the encrypted text without decrypting it.
        if not new and set(names) == set(parent.spec.secrets):
            return self._store.sealed(parent.id)
        kept = [name for name in names if name not in new]
        old = self.decrypt_for_job(parent.id, kept).values
        return self.seal({name: old[name] for name in kept} | dict(new))

    def has_same_secrets(self, job_id: str, sealed: str | None) -> bool:
        """Return whether the job has the same secrets as ``sealed``. Raises Locked."""
        stored = self._store.sealed(job_id)
        if stored == sealed:
            return True
        if stored is None or sealed is None:
            return False
        # Encrypting the same values twice gives different texts.
        return self._vault.open(stored) == self._vault.open(sealed)

    def find_locked_jobs(
        self, jobs: Iterable[Job], projects: Mapping[str, Project]
    ) -> dict[str, str]:
        """Return the jobs whose secrets cannot be decrypted, each with the reason.

        The server's keys never change, so we try each job again only if its secrets have changed.
        """
        cached = self._problems  # another thread may replace it
        waiting = {
            _identify_secrets(job, projects): job
            for job in jobs
            if job.spec.secrets or job.project_secrets
        }
        problems = {
            key: cached[key] if key in cached else self._explain_lock(job)
            for key, job in waiting.items()
        }
        self._problems = problems
        return {
            waiting[key].id: problem for key, problem in problems.items() if problem is not None
        }

    def _explain_lock(self, job: Job) -> str | None:
        try:
            self.decrypt_for_group(job.id, job.spec.secrets, job.project_secrets)
        except Locked as error:
            return f"its secrets cannot be decrypted: {error}; {REMEDY}"
        return None


def _identify_secrets(job: Job, projects: Mapping[str, Project]) -> tuple[object, ...]:
    """Return a value that changes with the secrets of a job or its project."""
    project = projects.get(job.project) or Project(job.project)
    return job.id, job.scheduling.revision, *project.sealed_secrets.values()
