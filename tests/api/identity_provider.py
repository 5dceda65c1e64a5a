"""A real OpenID Connect provider on this machine."""

from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter

import pytest


@contextmanager
def identity_provider() -> Iterator[str]:
    """Yield its address."""
    from authlib.oauth2 import OAuth2Request
    from oidc_provider_mock import User, run_server_in_thread

    claims = {
        "ann": {"email": "Ann@example.com", "email_verified": True},
        "forger": {"email": "ann@example.com", "email_verified": False},
        "silent": {"email": "ann@example.com"},
        "stranger": {"email": "stranger@example.com", "email_verified": True},
        "admin": {"email": "admin"},
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AUTHLIB_INSECURE_TRANSPORT", "1")
        patch.setenv("NO_PROXY", "localhost")
        for name in ("redirect_uri", "data"):  # the provider still reads them where Authlib had them before 1.10
            patch.setattr(OAuth2Request, name, property(attrgetter(f"payload.{name}")), raising=False)
        with run_server_in_thread(require_nonce=True, user_claims=[User(sub=sub, claims=one) for sub, one in claims.items()]) as provider:
            yield f"http://localhost:{provider.server_port}"
