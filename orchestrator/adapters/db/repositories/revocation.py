"""Ends tokens and notification targets together with the token that created them.

The column ``created_with`` holds the id of that token, the creator.

All functions run in the caller's transaction. Whoever creates a token or target first locks the
rows of the creator and its user. A revocation changes those rows before it looks for what they
created. So it waits for a creation that is under way, and misses nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import BindParameter, ColumnElement, Connection, bindparam, delete, select, update

from orchestrator.adapters.db.tables import TARGETS, TOKENS, USERS
from orchestrator.core.access.permissions import TABLE, Permission, UserRecord, UserRole
from orchestrator.errors import ForbiddenError


def lock_creator(connection: Connection, token_id: str | None, permission: Permission) -> None:
    """Lock the token that makes a request, and its user, until the transaction ends.

    Raises ForbiddenError if the token was revoked or has lost ``permission`` since its request
    began. A ``token_id`` of None means the server's own token, which needs no check.
    """
    if token_id is None:
        return
    role = connection.scalar(
        select(USERS.c.role).join(TOKENS).where(TOKENS.c.id == token_id).with_for_update()
    )
    if role is None or permission not in TABLE[UserRole(role)]:  # permissions by role
        raise ForbiddenError(
            "your token was revoked or your role changed during this request; ask an admin"
        )


def revoke_tokens(connection: Connection, chosen: ColumnElement[bool]) -> list[str]:
    """Delete the ``chosen`` tokens, and all that came from them.

    Return a description of each token and target that ended.
    """
    ended = []
    while tokens := connection.execute(select(TOKENS).where(chosen)).all():
        ids = [token.id for token in tokens]
        connection.execute(delete(TOKENS).where(TOKENS.c.id.in_(_inline(ids))))
        ended += [f"token {token.name!r} of user {token.user}" for token in tokens]
        ended += _remove_receivers(connection, ids)
        # The next round deletes the tokens that these ones have created.
        chosen = TOKENS.c.created_with.in_(_inline(ids))
    return ended


def revoke_beyond_role(connection: Connection, user: UserRecord) -> list[str]:
    """End what the user has created, but could not create with their present role.

    Returns like ``revoke_tokens``.
    """
    own_token_ids = connection.scalars(select(TOKENS.c.id).where(TOKENS.c.user == user.name)).all()
    ended = []
    # Only an admin may create tokens for others, or tokens that outlive their creator.
    if Permission.ADMINISTER not in TABLE[user.role]:
        ended += revoke_tokens(
            connection,
            TOKENS.c.created_with.in_(_inline(own_token_ids)) & (TOKENS.c.user != user.name),
        )
        _expire_with_creators(connection, own_token_ids)
    # Only an operator or an admin may create targets.
    if Permission.OPERATE not in TABLE[user.role]:
        ended += _remove_receivers(connection, own_token_ids)
    return ended


def forget_expired(connection: Connection, before: float) -> None:
    """Delete the tokens that expired ``before`` a Unix time.

    Keep an expired token while a token or target that it created exists. When a user is removed or
    loses a role, we find what they created through their tokens.
    """
    creators = [
        select(table.c.created_with).where(table.c.created_with.is_not(None))
        for table in (TOKENS.alias(), TARGETS)
    ]
    connection.execute(
        delete(TOKENS).where(TOKENS.c.expires_at < before, *map(TOKENS.c.id.not_in, creators))
    )


def _expire_with_creators(connection: Connection, creator_ids: Sequence[str]) -> None:
    """Let no token that came from ``creator_ids`` expire later than the token that created it."""
    creator = TOKENS.alias()
    creator_expires_at = (
        select(creator.c.expires_at).where(creator.c.id == TOKENS.c.created_with).scalar_subquery()
    )
    shorten = (
        update(TOKENS)
        .where(
            TOKENS.c.created_with.in_(_inline(creator_ids)),
            TOKENS.c.expires_at > creator_expires_at,
        )
        .values(expires_at=creator_expires_at)
    )
    while connection.execute(shorten).rowcount:  # each round reaches one more generation
        pass


def _remove_receivers(connection: Connection, token_ids: Sequence[str]) -> list[str]:
    """Delete the targets that these tokens have created, and return a description of each."""
    chosen = TARGETS.c.created_with.in_(_inline(token_ids))
    names = connection.scalars(select(TARGETS.c.name).where(chosen)).all()
    connection.execute(delete(TARGETS).where(chosen))
    return [f"target {name}" for name in names]


def _inline(token_ids: Sequence[str]) -> BindParameter[Sequence[str]]:
    """Put the ids into the statement's text.

    A user can collect more expired tokens than a statement may have parameters.
    """
    return bindparam(None, token_ids, expanding=True, literal_execute=True)
