"""PURE: finds likely secrets in environment variables and URLs.

The time must stay linear in the length of the text, because users choose the text and servers check
it often.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from urllib.parse import unquote_plus

from keepstep.common.validation.secret_masking import MIN_BYTES
from keepstep.system.compat import POSSESSIVE

_NAMES = "TOKEN|PASSWORD|PASSWD|SECRET|KEY"
_IN_QUERY = f"{_NAMES}|PASS|PWD|SIG|SIGNATURE|CREDENTIAL"
SECRET_NAME = re.compile(f"({_NAMES})$", re.IGNORECASE)
SECRET_IN_QUERY = re.compile(f"({_IN_QUERY})$", re.IGNORECASE)
LONGEST_PASSWORD = 1000
# In host:port/path@x, no password precedes the @.
_PASSWORD_AT_END = re.compile(rf"://[^/:]*:(?!\d*/)\S{{1,{LONGEST_PASSWORD}}}{POSSESSIVE}\Z")
_PARAMETER = re.compile(f"(^|&)[^=&]*({_IN_QUERY})=[^&]", re.IGNORECASE)


def find_secrets(env: Mapping[str, str]) -> list[str]:
    """Return the variables that look like secrets, by their name or by a URL with a secret."""
    return [
        name for name, value in env.items() if SECRET_NAME.search(name) or has_url_secret(value)
    ]


def find_written_secret(spec: Mapping[str, object]) -> str | None:
    """Return the first field of a job file that has the value of a secret: `secrets` or `env.NAME`.

    ``spec`` need not be valid.
    """
    if _nonempty_values(spec.get("secrets")):
        return "secrets"
    env = _nonempty_values(spec.get("env"))
    # A short value, as in USE_AUTH_TOKEN=false, is a setting.
    return next((f"env.{name}" for name in find_secrets(env) if len(env[name]) >= MIN_BYTES), None)


def _nonempty_values(section: object) -> dict[str, str]:
    if not isinstance(section, Mapping):
        return {}
    return {str(name): str(value) for name, value in section.items() if value}


def has_url_secret(text: str) -> bool:
    """Return whether ``text`` contains a URL with a password or a secret parameter."""
    if "://" not in text:
        return False
    parts_before_at_sign = text.split("@")[:-1]
    return any(map(_ends_with_password, parts_before_at_sign)) or _has_secret_parameter(text)


def _ends_with_password(text: str) -> bool:
    """Return whether ``text``, the part before an @, ends with a password.

    Looking back from the @ is faster than from each ://.
    """
    # Skip all URLs that begin before the last one that leaves room for the longest password.
    begin = text.rfind("://", 0, max(0, len(text) - LONGEST_PASSWORD))
    return _PASSWORD_AT_END.search(text, max(0, begin)) is not None


def _has_secret_parameter(text: str) -> bool:
    """Return whether a URL's query or fragment has a parameter such as ``token=...``."""
    _, _, after_scheme = text.partition("://")
    _, *query = re.split("[?#]", after_scheme, maxsplit=1)
    return any(_PARAMETER.search(unquote_plus(part)) for part in query)
