"""Asks an OpenID Connect provider who a browser's user is: the authorization code flow with PKCE,
through authlib.

The provider only proves an email address. What its owner may do is in KeepStep's own list of users.
"""

import asyncio
import os
import ssl
from typing import Any

import httpx
from starlette.middleware.sessions import SessionMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from api.http.headers import PATH_PREFIX
from api.security.auth import SINGLE_SIGN_ON
from keepstep.client.transport import CERTIFICATE_VARIABLES
from orchestrator.errors import Unavailable
from orchestrator.settings import ServerSettings

FLOW_S = 600  # to sign in at the provider
ANSWER_S = 10.0
MAX_SIGN_INS = 100  # that wait for the provider; each holds a socket


class SignInError(Exception):
    """The provider did not prove an address. The text says why."""


def _load_authorities() -> ssl.SSLContext:
    """Return a TLS context with the certificate authorities that the environment names.

    If it names none, use those of httpx and of the system. authlib would load them for each
    request. That stops the whole server for 50 ms, and anyone can send such requests.
    """
    context = httpx.create_ssl_context()
    if not any(map(os.environ.get, CERTIFICATE_VARIABLES)):
        context.load_default_certs()
    return context


class OidcProvider:
    """Signs users in through an OpenID Connect provider."""

    def __init__(self, settings: ServerSettings) -> None:
        # The import is slow, so only a server with single sign-on pays for it.
        from authlib.integrations.starlette_client import OAuth

        assert settings.oidc_issuer
        assert settings.oidc_client_secret
        self._public_url = settings.public_url
        self._trusts_email = settings.oidc_trust_email
        self._slots = asyncio.Semaphore(MAX_SIGN_INS)
        self._client = OAuth().register(
            "provider",
            client_id=settings.oidc_client_id,
            client_secret=settings.oidc_client_secret.get_secret_value(),
            server_metadata_url=(
                f"{settings.oidc_issuer.rstrip('/')}/.well-known/openid-configuration"
            ),
            client_kwargs={
                "scope": "openid email",
                "code_challenge_method": "S256",
                "timeout": ANSWER_S,
                "verify": _load_authorities(),
            },
        )

    def slot(self) -> asyncio.Semaphore:
        """Return the semaphore that limits sign-ins. Raises Unavailable if none is free.

        Hold it during ``redirect_to_provider`` and ``fetch_verified_email``. Each may hold a socket
        long after its client has left.
        """
        if self._slots.locked():
            raise Unavailable(
                "too many sign-ins are waiting for the identity provider; "
                "try again, or sign in with a token"
            )
        return self._slots

    async def redirect_to_provider(self, request: Request) -> Response:
        """Send the browser to the provider. Raises Unavailable."""
        base_url = request.base_url.replace(path=PATH_PREFIX.get())
        # Behind a proxy that ends TLS, the browser must come back with https. A client that fakes
        # this header only breaks its own login.
        if request.headers.get("x-forwarded-proto") == "https":
            base_url = base_url.replace(scheme="https")
        callback = f"{(self._public_url or str(base_url)).rstrip('/')}{SINGLE_SIGN_ON}/callback"
        try:
            response: Response = await self._client.authorize_redirect(request, callback)
        except Exception as error:  # of the network, or of an answer that is not a provider's
            raise Unavailable(
                f"the identity provider does not answer as expected ({type(error).__name__}); "
                "check oidc_issuer"
            ) from error
        return response

    async def fetch_verified_email(self, request: Request) -> str:
        """Return the verified address of the user whom the provider has sent back.

        Raises SignInError.
        """
        # Check first that this browser has begun the sign-in. authlib reports an error from the URL
        # before it checks OAuth's state, so any link could put its own text on our page.
        if not await self._client.framework.get_state_data(
            request.session, request.query_params.get("state")
        ):
            raise SignInError("this sign-in has expired, or began in another browser; try again")
        try:
            # Checks state, signature, issuer, audience, expiry and nonce.
            token = await self._client.authorize_access_token(request)
            claims: dict[str, Any] = dict(token["userinfo"])
            if "email" not in claims:  # the ID token lacks it, so ask the userinfo endpoint
                user_info = await self._client.userinfo(token=token)
                # Accept that answer only if it is about the same user.
                if user_info["sub"] == claims["sub"]:
                    claims = dict(user_info)
        except Exception as error:  # authlib and its two libraries each have their own errors
            raise SignInError(
                "the provider's answer was not accepted: "
                f"{str(error)[:200] or type(error).__name__}"
            ) from error
        email = claims.get("email")
        # Accept only ASCII. ``lower`` turns the Kelvin sign into "k", for example, so another
        # address could become that of a known user.
        if not isinstance(email, str) or not email.isascii() or "@" not in email:
            raise SignInError("the provider named no email address")
        # If the provider does not say whether it has verified the address, the setting
        # oidc_trust_email decides.
        if claims.get("email_verified", self._trusts_email) not in (True, "true"):
            raise SignInError(f"the provider has not verified the address {email[:200]}")
        return email.lower()


class OidcCookieMiddleware:
    """ASGI middleware that gives authlib a signed cookie for its state, only during a sign-in."""

    def __init__(self, app: ASGIApp, secret: str, name: str) -> None:
        self._app = app
        self._with_cookie = SessionMiddleware(app, secret, name, FLOW_S, SINGLE_SIGN_ON)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path", "").startswith(SINGLE_SIGN_ON):
            await self._with_cookie(scope, receive, send)
        else:
            await self._app(scope, receive, send)


def get_provider(request: Request) -> OidcProvider | None:
    provider: OidcProvider | None = request.app.state.provider
    return provider
