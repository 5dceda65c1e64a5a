"""Who asks. KeepStep has one user so far: whoever holds the token or a session."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field, replace
from typing import Self

from orchestrator.core.nodes.records import KEEPSTEP

TOKEN_HOLDER = "token holder"


@dataclass(frozen=True)
class Principal:
    """``user`` is verified, and equal principals may see the same. ``actor`` is the name in histories, which is not verified."""

    user: str
    actor: str = field(compare=False)

    def named(self, actor: str | None) -> Principal:
        """Return the same user with the name that a request gives, if it gives one."""
        return replace(self, actor=actor or self.actor)


SERVER = Principal(KEEPSTEP, KEEPSTEP)  # for KeepStep's own work, such as retention


class OnBehalf:
    """Use cases that act for a principal. Copies share their parts, so keep what changes inside a part, not in an attribute."""

    principal = SERVER

    def acting_for(self, principal: Principal) -> Self:
        bound = copy(self)
        bound.principal = principal
        return bound
