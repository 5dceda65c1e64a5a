"""Users and their tokens. A token's secret is shown once and never stored."""

import hashlib
import re
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from orchestrator.accounts.model import (
    DEFAULT_PROJECT,
    FIRST_ADMIN,
    TokenRecord,
    UserRecord,
    UserRole,
)
from orchestrator.accounts.principal import Principal, ScopedService
from orchestrator.accounts.store import SqlAccounts
from orchestrator.clock import WallClock
from orchestrator.errors import ForbiddenError, NotFoundError, RefusedError, Unavailable
from orchestrator.nodes.model.records import DAY, KEEPSTEP

SECRET = re.compile(r"ks_[A-Za-z0-9_-]{43}")  # the prefix lets scanners find a leaked token
LAST_USE_PRECISION_S = 60.0  # of a token's last use, so that most requests need no write
KEEP_EXPIRED_S = 30 * DAY  # expired tokens stay listed for this long
MAX_TOKENS_PER_USER = 100


class UserService(ScopedService):
    """Manages users and their tokens. Routes have checked that only admins manage users.

    ``refuse_exposure``: see ``ProjectUsers``. Every method raises Unavailable if the database does
    not respond.
    """

    def __init__(
        self,
        store: SqlAccounts,
        clock: WallClock,
        refuse_exposure: Callable[[Sequence[UserRecord]], None],
    ) -> None:
        self._refuse_exposure = refuse_exposure
        self._store = store
        self._clock = clock

    # signing in

    def by_secret(self, secret: str) -> Principal | None:
        """Return the user of a token; None if it is unknown, revoked or expired."""
        return self._authenticate(self._store.find_token("sha256", _hash_secret(secret)))

    def by_token_id(self, token_id: str) -> Principal | None:
        """Like ``by_secret``, for a session that was started with that token."""
        return self._authenticate(self._store.find_token("id", token_id))

    def sign_in(self, name: str, lifetime_s: float) -> Principal | None:
        """Start the session of a user whom an identity provider has verified.

        None: there is no such user.
        """
        user = self._store.user(name)
        if user is None:
            return None
        token, secret = self._new_token(name, "single sign-on", self._clock.now() + lifetime_s)
        # The store also forgets the tokens that expired more than KEEP_EXPIRED_S ago.
        self._store.add_token(token, _hash_secret(secret), token.created_at - KEEP_EXPIRED_S)
        return self._authenticate((token, user))

    def _authenticate(self, found: tuple[TokenRecord, UserRecord] | None) -> Principal | None:
        """Return the principal for a token and its user, and record the token's use.

        Return None if no token was found, or if it has expired.
        """
        now = self._clock.now()
        if found is None:
            return None
        token, user = found
        if token.expires_at <= now:
            return None
        if now - (token.last_used_at or 0.0) > LAST_USE_PRECISION_S:
            with suppress(Unavailable):  # reading must work while the database accepts no writes
                self._store.note_use(token.id, now)
        return Principal(user.name, user.name, user.role, frozenset(user.projects), token=token)

    # users

    def all(self) -> list[UserRecord]:
        return self._store.users()

    def add(
        self, name: str, role: UserRole, projects: Sequence[str], days: float
    ) -> tuple[UserRecord, TokenRecord, str]:
        """Add a user, and return them with their first token and its secret.

        Raises RefusedError ``user_exists``, ``cannot_isolate``.
        """
        user = UserRecord(
            name, role, tuple(sorted(set(projects))) or (DEFAULT_PROJECT,), self._clock.now()
        )
        token, secret = self._new_token(name, "first", user.created_at + days * DAY)
        # Refused requests go into the audit log too, so fill in the entry before the checks.
        self._audit(user)
        if name in (FIRST_ADMIN, KEEPSTEP):
            raise RefusedError("user_exists", f"{name} is reserved; choose another name", "name")
        self._refuse_exposure([user])
        if not self._store.add_user(user, token, _hash_secret(secret)):
            raise RefusedError(
                "user_exists",
                f"user {name} exists already. For another token, "
                f"run `keepstep user token add --user {name}`",
            )
        return user, token, secret

    def change(
        self, name: str, role: UserRole | None, projects: Sequence[str] | None
    ) -> UserRecord:
        """Change a user's role, or replace their projects.

        Raises NotFoundError ``user_not_found``, RefusedError ``cannot_isolate``.
        """
        old_user = self._require_user(name)
        user = replace(
            old_user,
            role=role or old_user.role,
            projects=tuple(sorted(set(projects))) if projects else old_user.projects,
        )
        self._audit(user)
        self._refuse_exposure([user])
        self._store.save_user(user)
        return user

    def remove(self, name: str) -> None:
        """Remove a user, and revoke all their tokens as ``revoke`` does.

        Their jobs go on. Raises NotFoundError.
        """
        self._store.remove_user(self._require_user(name).name)

    def _require_user(self, name: str) -> UserRecord:
        """Return the user with this name. Raises NotFoundError ``user_not_found``."""
        user = self._store.user(name)
        if user is not None:
            return user
        if name == FIRST_ADMIN:
            text = "the first admin has only the server's own token; add a user"
        else:
            text = f"there is no user {name!r}; `keepstep user list` lists them"
        raise NotFoundError("user_not_found", text)

    def _audit(self, user: UserRecord) -> None:
        detail = f"role {user.role}, projects {', '.join(user.projects)}"
        self.principal.audit(target=user.name, detail=detail)

    # tokens

    def tokens(self) -> list[TokenRecord]:
        """Return the principal's tokens, or those of all users for an admin."""
        return self._store.tokens(None if self.principal.is_admin else self.principal.user)

    def add_token(self, user: str | None, name: str, days: float) -> tuple[TokenRecord, str]:
        """Return a new token and its secret.

        Unless an admin asks, it expires no later than the token that asks. Raises ForbiddenError,
        NotFoundError, RefusedError ``too_many_tokens``.
        """
        user = user or self.principal.user
        now = self._clock.now()
        asking_token = self.principal.token
        if user != self.principal.user and not self.principal.is_admin:
            raise ForbiddenError("only an admin may create a token for another user")
        existing_tokens = self._store.tokens(self._require_user(user).name)
        valid_tokens = [token for token in existing_tokens if token.expires_at > now]
        if len(valid_tokens) >= MAX_TOKENS_PER_USER:
            raise RefusedError(
                "too_many_tokens",
                f"user {user} has {MAX_TOKENS_PER_USER} tokens, which is the limit; "
                "revoke one first",
            )
        expires_at = now + days * DAY
        if not self.principal.is_admin and asking_token is not None:
            expires_at = min(expires_at, asking_token.expires_at)
        token, secret = self._new_token(user, name, expires_at)
        self.principal.audit(target=token.id, detail=f"token {name!r} of user {user}")
        self._store.add_token(token, _hash_secret(secret), expired_before=now - KEEP_EXPIRED_S)
        return token, secret

    def revoke(self, token_id: str) -> None:
        """End a token, with its sessions and login links.

        Raises NotFoundError ``token_not_found``.
        """
        found = self._store.find_token("id", token_id)
        token, _ = found or (None, None)
        # Another user's token looks like an unknown one, except to an admin.
        if token is None or not (self.principal.is_admin or token.user == self.principal.user):
            raise NotFoundError(
                "token_not_found",
                f"there is no token with the id {token_id!r}; "
                "`keepstep user token list` lists them",
            )
        self._store.remove_token(token_id)
        self.principal.audit(detail=f"token {token.name!r} of user {token.user}")

    def _new_token(self, user: str, name: str, expires_at: float) -> tuple[TokenRecord, str]:
        """Return a token that is not stored yet, and its secret."""
        token = TokenRecord(secrets.token_hex(6), user, name, self._clock.now(), expires_at)
        return token, f"ks_{secrets.token_urlsafe(32)}"


def _hash_secret(secret: str) -> str:
    """Return the hash under which a token is stored. For 256 random bits, a fast one is enough."""
    return hashlib.sha256(secret.encode()).hexdigest()
