"""Encrypted secrets are stored with their job and deleted with it. Any known key decrypts them."""

import pytest
from cryptography.fernet import Fernet
from sqlalchemy import Engine, select

from orchestrator.database.engine import read_transaction
from orchestrator.database.tables import SECRETS
from orchestrator.database.vault import FernetVault
from orchestrator.errors import Locked
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import new_job, spec, submitted

OLD, NEW = (Fernet.generate_key().decode() for _ in range(2))
VALUES = {"TOKEN": "hunter2", "KEY": "two\nlines 🚀"}


def vault(*keys: str) -> FernetVault:
    return FernetVault(lambda make: keys)


def test_secrets_round_trip_and_are_deleted_with_their_job(store: SqlStore, engine: Engine) -> None:
    job, other = new_job(1, spec=spec("a", secrets=dict.fromkeys(VALUES))), new_job(2)
    secrets = JobSecrets(store, vault(NEW))
    store.add_job(job, submitted(job), None, "h", secrets.seal(VALUES))
    store.add_job(other, submitted(other), None, "h", secrets.seal({}))
    assert store.job(job.id) == job
    assert secrets.decrypt_for_job(job.id, VALUES).values == VALUES
    assert not secrets.decrypt_for_job(other.id, ())
    with read_transaction(engine) as connection:
        assert "hunter2" not in repr(connection.execute(select(SECRETS)).all())
    store.delete_job(job.id)
    with read_transaction(engine) as connection:
        assert connection.execute(select(SECRETS)).all() == []
    with pytest.raises(Locked, match="does not have KEY, TOKEN"):
        secrets.decrypt_for_job(job.id, VALUES)


def test_the_first_key_seals_and_all_open() -> None:
    old = vault(OLD).seal(VALUES)
    both = vault(NEW, OLD)
    assert both.open(old) == VALUES
    new = both.seal(VALUES)
    assert vault(NEW).open(new) == VALUES
    for sealed, keys in ((new, (OLD,)), (old, (NEW,)), (old, ())):
        with pytest.raises(Locked):
            vault(*keys).open(sealed)
