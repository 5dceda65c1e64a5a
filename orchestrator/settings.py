"""Server settings.

KEEPSTEP_* variables override ``config.toml`` in the state folder, which overrides the defaults. The
access token and the key for secrets are created when they are first needed. Only their owner can
read the files.
"""

import os
import re
import secrets
import socket
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any

from cryptography.fernet import Fernet
from pydantic import Field, FilePath, SecretStr, ValidationError, field_validator, model_validator
from pydantic_settings import (
    BaseSettings,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
    TomlConfigSettingsSource,
)

from keepstep.client.discovery import TOKEN_FILE, read_stored_token, state_folder
from keepstep.client.errors import SettingsError
from keepstep.common.secrets import has_url_secret
from orchestrator import older_data, saved_options
from orchestrator.accounts.rules import DEFAULT_UIDS, UserLimits
from orchestrator.costs.rules.prices import Price
from orchestrator.jobs.spec.sections import HOUR, NO_PASSWORD
from orchestrator.jobs.spec.value_types import LabelName, LabelValue
from orchestrator.scheduling.model import QueueOrder, SchedulerConfig
from orchestrator.state_folder import KEY_FILE
from workers.system.private_files import path_exists

CONFIG_FILE = "config.toml"
STORAGE_FOLDER = "storage"
MIN_TOKEN = 16
LocalNode = Annotated[str, Field(pattern=r"^local-[1-9][0-9]?$")]


class ServerSettings(BaseSettings):
    """Created by ``load_server_settings``."""

    model_config = SettingsConfigDict(
        env_prefix="KEEPSTEP_", extra="forbid", frozen=True, env_ignore_empty=True
    )

    state_dir: Path = Field(
        description="folder for the database, the token and the embedded cluster's records"
    )
    host: str = Field(
        "127.0.0.1", min_length=1, max_length=255, description="address that the server listens on"
    )
    port: int = Field(8765, ge=0, le=65535, description="TCP port; 0 picks a free one")
    database_url: str = Field("", description="SQLAlchemy URL; default: SQLite in the state folder")
    ray_address: str | None = Field(
        None, description="host:port of an existing Ray cluster; default: start an embedded one"
    )
    local_labels: dict[LocalNode, dict[LabelName, LabelValue]] | None = Field(
        None,
        description=(
            "labels of the embedded cluster's nodes by name, such as local-1; "
            "default: as last time, or none"
        ),
    )
    storage: str = Field(
        "",
        description=(
            "fsspec URL or folder for bundles, logs and checkpoints; "
            "default: storage/ in the state folder"
        ),
    )
    keep_days: float | None = Field(
        None, ge=0, le=36500, description="days after which ended jobs are deleted; default: never"
    )
    prices: list[Price] = Field(
        [],
        max_length=1000,
        description="prices of GPU and CPU hours; default: costs are shown in hours",
    )
    currency: str = Field("USD", min_length=1, max_length=8, description="the unit of all prices")
    token: SecretStr | None = Field(
        None, description="access token; default: the one in the state folder"
    )

    @property
    def cluster_host(self) -> str | None:
        """The address or name at which other machines join the embedded cluster.

        None: it stays on loopback, or there is none.
        """
        return self.host if self.ray_address is None and _is_network_host(self.host) else None

    @property
    def default_storage(self) -> str:
        return str(self.state_dir / STORAGE_FOLDER)

    @field_validator("token")
    @classmethod
    def _require_strong_token(cls, token: SecretStr | None) -> SecretStr | None:
        if token is not None:
            text = token.get_secret_value()
            if len(text) < MIN_TOKEN or not all("!" <= c <= "~" for c in text):
                raise ValueError(
                    f"must have at least {MIN_TOKEN} characters, all printable ASCII without spaces"
                )
        return token

    secrets_key: SecretStr | None = Field(
        None,
        description=(
            "comma-separated keys for job secrets: the first encrypts, all decrypt; "
            "default: the file secrets.key"
        ),
    )

    @field_validator("secrets_key")
    @classmethod
    def _validate_keys(cls, keys: SecretStr | None) -> SecretStr | None:
        if keys is not None:
            split_keys(keys.get_secret_value())
        return keys

    webhook_url: SecretStr | None = Field(
        None, description="URL that gets a POST for each cordon, lost node and failed job"
    )

    @field_validator("webhook_url")
    @classmethod
    def _require_http_url(cls, url: SecretStr | None) -> SecretStr | None:
        if url is not None and not re.fullmatch(r"https?://[^\s/]+\S*", url.get_secret_value()):
            raise ValueError("must be a URL that starts with https:// or http:// and has no spaces")
        return url

    queue_order: QueueOrder = Field(
        "fifo",
        description=(
            "order of jobs with equal priority: fifo, or least_run_time, which lets short jobs pass"
        ),
    )
    min_run_s: float = Field(
        SchedulerConfig.min_run_s,
        ge=0,
        le=86400,
        description="seconds that a job trains before it can be preempted",
    )
    max_wait_hours: float = Field(
        SchedulerConfig.max_wait_s / HOUR,
        gt=0,
        le=8760,
        description="hours in the queue after which no job passes it",
    )

    @property
    def scheduler_config(self) -> SchedulerConfig:
        return SchedulerConfig(self.queue_order, self.min_run_s, self.max_wait_hours * HOUR)

    user_connections: int = Field(
        UserLimits.connections, ge=1, description="the most open requests and streams of one user"
    )
    user_waiting_jobs: int = Field(
        UserLimits.waiting_jobs, ge=1, description="the most pending and suspended jobs of one user"
    )
    user_storage_gb: float = Field(
        UserLimits.storage_gb,
        gt=0,
        description="the most GB of checkpoints of one user",
    )

    @property
    def user_limits(self) -> UserLimits:
        return UserLimits(self.user_connections, self.user_waiting_jobs, self.user_storage_gb)

    tls_certificate: FilePath | None = Field(
        None, description="PEM file with the server's certificate and its chain; default: no TLS"
    )
    tls_key: FilePath | None = Field(
        None,
        description="PEM file with the certificate's private key; default: it is in the same file",
    )
    oidc_issuer: str | None = Field(
        None,
        pattern=r"^https?://\S+$",
        description="URL of an OpenID Connect provider for the pages",
    )
    oidc_client_id: str | None = Field(None, description="KeepStep's client id at that provider")
    oidc_client_secret: SecretStr | None = Field(None, description="its client secret")
    oidc_trust_email: bool = Field(
        False,
        description=(
            "accept addresses about which the provider does not say whether it has verified them"
        ),
    )
    public_url: str | None = Field(
        None,
        pattern=r"^https?://[^\s/?#][^\s?#]*$",
        description="where browsers reach the server; default: as they ask",
    )

    @model_validator(mode="after")
    def _require_related_settings(self) -> ServerSettings:
        if self.tls_key and not self.tls_certificate:
            raise ValueError("tls_key needs tls_certificate; set both")
        oidc_settings = (self.oidc_issuer, self.oidc_client_id, self.oidc_client_secret)
        are_set = [setting is not None for setting in oidc_settings]
        if any(are_set) and not all(are_set):
            raise ValueError(
                "oidc_issuer, oidc_client_id and oidc_client_secret belong together; set all three"
            )
        return self

    project_uids: str = Field(
        f"{DEFAULT_UIDS[0]}-{DEFAULT_UIDS[-1]}",
        description="range of the user and group ids that projects get",
    )
    isolate_admins: bool = Field(
        False, description="give projects a Unix user even while all users are admins; needs root"
    )
    trust_submitters: bool = Field(
        False,
        description="without root, still add users who run jobs. They can read the admin's token",
    )

    @field_validator("project_uids")
    @classmethod
    def _validate_uids(cls, text: str) -> str:
        _parse_uids(text)
        return text

    @property
    def uids(self) -> range:
        return _parse_uids(self.project_uids)

    @field_validator("storage")
    @classmethod
    def _normalize_storage(cls, storage: str) -> str:
        """Refuse a URL with a password, and make a path absolute, so all processes agree on it."""
        if has_url_secret(storage):
            raise ValueError(NO_PASSWORD)
        return storage if "://" in storage else str(Path(storage).expanduser().absolute())

    @model_validator(mode="before")
    @classmethod
    def _fill_defaults(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Fill in the defaults that depend on the state folder, and on what it has saved."""
        older_data.drop_removed_settings(values)
        folder = Path(values["state_dir"])
        values["database_url"] = values.get("database_url") or f"sqlite:///{folder / 'keepstep.db'}"
        values["storage"] = (
            values.get("storage")
            or saved_options.load_storage(folder)
            or str(folder / STORAGE_FOLDER)
        )
        if not values.get("ray_address"):
            # The server starts its embedded cluster. If that was opened to other machines, keep
            # the saved address, because the machines that have joined expect the cluster there.
            saved_host = saved_options.load_host(folder)
            if saved_host:
                values.setdefault("host", saved_host)
        return values

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        folder = init_settings()["state_dir"]
        return (
            init_settings,
            env_settings,
            TomlConfigSettingsSource(settings_cls, toml_file=Path(folder) / CONFIG_FILE),
        )


def _is_network_host(host: str) -> bool:
    """Return whether a name or address is a specific one that other machines could reach."""
    try:
        address = ip_address(host)
    except ValueError:  # it is a name
        return host.lower().rpartition(".")[2] != "localhost"
    return not (address.is_loopback or address.is_unspecified)


def _parse_uids(text: str) -> range:
    """Return the range that "FIRST-LAST" means. Raises ValueError if it has reserved ids."""
    match = re.fullmatch(r"([0-9]+)-([0-9]+)", text)
    uids = range(int(match[1]), int(match[2]) + 1) if match else range(0)
    # Ids below 1000 are the system's, 65534 is "nobody", and 65535 is -1 in 16 bits.
    if not uids or uids[0] < 1000 or uids[-1] >= 2**31 or 65534 in uids or 65535 in uids:
        raise ValueError(
            "must be FIRST-LAST within 1000-65533 or 65536-2147483647, such as 50000-59999"
        )
    return uids


def load_server_settings(state_dir: Path | str | None = None, **chosen: Any) -> ServerSettings:
    """Load the settings of a state folder.

    ``chosen`` values override the environment and the file unless None. Raises SettingsError.
    """
    folder = state_folder(state_dir)
    try:
        return ServerSettings(
            state_dir=folder, **{key: value for key, value in chosen.items() if value is not None}
        )
    except ValidationError as error:
        lines = [
            f"{'.'.join(map(str, problem['loc'])) or 'settings'}: {problem['msg']}"
            for problem in error.errors(include_url=False, include_input=False)
        ]
        raise SettingsError(
            f"invalid settings (from KEEPSTEP_* or {folder / CONFIG_FILE}):\n  "
            + "\n  ".join(lines)
        ) from error
    except (ValueError, RecursionError) as error:  # not TOML
        raise SettingsError(f"{folder / CONFIG_FILE} cannot be read: {error}") from error


def cluster_name(settings: ServerSettings) -> str:
    """Return the name of the Ray cluster."""
    return settings.ray_address or embedded_name(settings)


def embedded_name(settings: ServerSettings) -> str:
    """Return the name of the state folder's embedded cluster.

    With SQLite it omits the host name, which may change.
    """
    host = "" if settings.database_url.startswith("sqlite") else f"{socket.gethostname()}:"
    return f"embedded in {host}{settings.state_dir.resolve()}"


def access_token(settings: ServerSettings) -> str:
    """Return the server's token. The first call creates it. Raises SettingsError."""
    if settings.token is not None:
        return settings.token.get_secret_value()
    path = settings.state_dir / TOKEN_FILE
    _create_private_file_once(path, lambda: secrets.token_urlsafe(32))
    token = read_stored_token(settings.state_dir)
    if token is None or len(token) < MIN_TOKEN:
        raise SettingsError(
            f"{path} does not contain a token of at least {MIN_TOKEN} characters; "
            "delete the file to get a new token"
        )
    return token


def secrets_keys(settings: ServerSettings, make: bool) -> tuple[str, ...]:
    """Return the keys for secrets, the encrypting one first.

    ``make``: create one if there is none. Raises SettingsError.
    """
    if settings.secrets_key is not None:
        return split_keys(settings.secrets_key.get_secret_value())
    path = settings.state_dir / KEY_FILE
    try:
        if make:
            _create_private_file_once(path, lambda: Fernet.generate_key().decode())
        return split_keys(path.read_text()) if path_exists(path) else ()
    except (OSError, ValueError) as error:
        raise SettingsError(
            f"{path}: {error}; restore the original file, because job secrets cannot be decrypted "
            "without it"
        ) from error


def split_keys(text: str) -> tuple[str, ...]:
    """Split keys at commas and whitespace. Raises ValueError without showing a key."""
    keys = tuple(text.replace(",", " ").split())
    for number, key in enumerate(keys, 1):
        try:
            Fernet(key)
        except ValueError:
            raise ValueError(
                f"key {number} must be 32 random bytes in URL-safe base64, 44 characters"
            ) from None
    if not keys:
        raise ValueError("must contain at least one key")
    return keys


def _create_private_file_once(path: Path, text: Callable[[], str]) -> None:
    """Create a one-line file that only its owner can read, unless it exists.

    We write a temporary file and link it into place. Unlike a rename, a link fails if the name
    exists. So if two processes create the file, one wins, and neither sees it half written.
    """
    if not path.exists():
        temporary = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w") as file:
            file.write(text() + "\n")
            file.flush()
            os.fsync(file.fileno())
        try:
            os.link(temporary, path)
        except FileExistsError:
            pass
        finally:
            temporary.unlink()
    path.chmod(0o600)
