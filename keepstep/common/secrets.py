"""Masks secret values in all that ranks print or report, and finds likely ones in variables. PURE.

No secret of at least MIN_BYTES gets through: not as plain text, escaped for Python or JSON,
URL-encoded or in base64, and not where a stream is split into chunks. A stream holds back only
bytes that may be the start of a secret.

The search for secrets must stay linear in the length of the text, because users choose the text
and servers check it often.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import is_dataclass, replace
from functools import cache
from itertools import repeat
from os.path import commonprefix
from types import NoneType
from typing import Any, TypeVar, get_args, get_type_hints
from urllib.parse import quote, quote_plus, unquote, unquote_plus, urlsplit

from keepstep.protocol.report import Identifier
from keepstep.system.compat import POSSESSIVE

T = TypeVar("T")

MIN_BYTES = 6  # shorter values occur in any text
LONG_BYTES = 16  # names of programs and databases are shorter
STARS = b"***"


class SecretMask:
    """Masks ``values``, each line of them, and passwords in URLs.

    ``doubtful`` values may not be secret, so only long ones are masked.
    """

    def __init__(self, values: Iterable[str], doubtful: Iterable[str] = ()) -> None:
        self._secrets: list[bytes] = []
        self.add(values, doubtful)

    def add(self, values: Iterable[str], doubtful: Iterable[str] = ()) -> None:
        spellings = {s for value in values for s in _spellings(value) if len(s) >= MIN_BYTES}
        spellings |= {s for value in doubtful for s in _spellings(value) if len(s) >= LONG_BYTES}
        # Longest first, so that a secret that contains another one is masked as a whole.
        self._secrets = sorted(spellings.union(self._secrets), key=lambda s: (-len(s), s))

    def __bool__(self) -> bool:
        return bool(self._secrets)

    def _pattern(self, data: bytes) -> re.Pattern[bytes] | None:
        """Return a pattern of the secrets that occur in ``data``, longest first, or None.

        Searching for each secret is much faster than one pattern of all.
        """
        found = [secret for secret in self._secrets if secret in data]
        return re.compile(b"|".join(map(re.escape, found))) if found else None

    def data(self, data: bytes) -> bytes:
        """Return ``data`` with each secret replaced by stars."""
        pattern = self._pattern(data)
        return data if pattern is None else pattern.sub(STARS, data)

    def text(self, text: str) -> str:
        """Mask text, and keep lone surrogates as they are."""
        if not self._secrets:
            return text
        return self.data(text.encode("utf-8", "surrogatepass")).decode("utf-8", "surrogatepass")

    def message(self, message: T) -> T:
        """Mask every string in a message dataclass, except those declared as Identifier."""
        masked: T = message if not self._secrets else self._mask_value(message, type(message))
        return masked

    def _mask_value(self, item: Any, declared: Any) -> Any:
        """Return a copy of ``item`` with all strings inside it masked.

        ``declared`` is its annotated type. Only that tells an Identifier, which stays as it is,
        from another string.
        """
        type_arguments = get_args(declared)
        if NoneType in type_arguments:  # it is declared as `X | None`
            return item if item is None else self._mask_value(item, type_arguments[0])
        if type(item) is str:  # not an enum, which holds no user text
            return item if declared == Identifier else self.text(item)
        if is_dataclass(item) and not isinstance(item, type):
            masked_fields = {
                name: self._mask_value(getattr(item, name), field_type)
                for name, field_type in _declared_types(type(item)).items()
            }
            return replace(item, **masked_fields)
        if isinstance(item, dict):
            return {
                self._mask_value(key, type_arguments[0]): self._mask_value(value, type_arguments[1])
                for key, value in item.items()
            }
        if isinstance(item, tuple):
            is_variable_length = type_arguments[-1] is Ellipsis  # `tuple[X, ...]`
            item_types = repeat(type_arguments[0]) if is_variable_length else type_arguments
            return tuple(map(self._mask_value, item, item_types))
        return item

    def maskable_length(self, data: bytes) -> int:
        """Return how many bytes can be masked now. The rest may be the start of a secret."""
        end = len(data) - max(
            (_partial_match_length(data, secret) for secret in self._secrets), default=0
        )
        # Never cut through a complete secret: move the end behind it.
        pattern = self._pattern(data) if end < len(data) else None
        if pattern is not None:
            for match in pattern.finditer(data):
                if match.start() < end < match.end():
                    return match.end()
        return end


class StreamMasker:
    """Masks a stream that arrives in chunks."""

    def __init__(self, mask: SecretMask) -> None:
        self._mask = mask
        self._held_back = b""

    def feed(self, data: bytes) -> bytes:
        """Return the masked bytes that are complete, and hold back the rest."""
        if not self._mask:
            return data
        pending = self._held_back + data
        end = self._mask.maskable_length(pending)
        self._held_back = pending[end:]
        return self._mask.data(pending[:end])

    @property
    def rest(self) -> bytes:
        """The bytes held back, in a form that can be shown: the start of a secret is masked too."""
        return STARS if len(self._held_back) >= MIN_BYTES else self._held_back

    def end(self) -> bytes:
        """End the stream, and return the bytes that were held back, masked if need be."""
        rest = self.rest
        self._held_back = b""
        return rest


class EchoStreamMasker(StreamMasker):
    """Masks the stream of a terminal, where a typed key must appear at once.

    It holds back the start of a secret only from MIN_BYTES on.
    """

    _shown_early = b""  # the start of the held-back bytes, as far as the user has seen it

    def feed(self, data: bytes) -> bytes:
        """Return the bytes to show now, including a possible start of a secret if it is short.

        The base class holds such bytes back, and releases them later. We must not show them twice.
        """
        released = super().feed(data)
        # ``shown_early``: the held-back bytes that are on the screen after this call.
        if len(self._held_back) < MIN_BYTES:
            # They are too few to give a secret away, so show all.
            shown_early = self._held_back
        elif self._shown_early.startswith(released):
            # Show no more of them. Those that an earlier call has shown stay on the screen.
            shown_early = self._shown_early[len(released) :]
        else:
            # All that was shown early has been released since.
            shown_early = b""
        return self._skip_already_shown(released + shown_early, shown_early)

    def end(self) -> bytes:
        return self._skip_already_shown(super().end(), b"")

    def _skip_already_shown(self, text: bytes, shown_early: bytes) -> bytes:
        """Return ``text`` without the start that the last call has shown early.

        ``shown_early`` is the end of ``text`` that is still held back, and so will come again.
        """
        already_shown = commonprefix([self._shown_early, text])  # noqa: RUF071 - these are not paths
        self._shown_early = shown_early
        return text[len(already_shown) :]


@cache
def _declared_types(kind: type) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


def _secret_parts(value: str) -> Iterable[str]:
    """Yield each line, and the password of a URL, because database drivers print it alone."""
    for line in value.splitlines():
        yield line.strip()
        try:
            password = urlsplit(line.strip()).password
        except ValueError:  # not a valid URL
            continue
        if password:
            yield from (password, unquote(password))


def _spellings(value: str) -> Iterable[bytes]:
    """Yield the forms in which a secret may be printed: plain, escaped, URL-encoded, in base64."""
    for text in {value, *_secret_parts(value)}:
        if len(text.encode()) < MIN_BYTES:
            continue
        yield text.encode()
        yield repr(text)[1:-1].encode()
        yield ascii(text)[1:-1].encode()
        yield json.dumps(text)[1:-1].encode()
        yield json.dumps(text, ensure_ascii=False)[1:-1].encode()
        yield quote(text, safe="").encode()
        yield quote_plus(text).encode()
        yield base64.b64encode(text.encode()).rstrip(b"=")


def _partial_match_length(data: bytes, secret: bytes) -> int:
    """Return how many bytes at the end of ``data`` are the start, but not all, of ``secret``."""
    position = max(0, len(data) - len(secret) + 1)
    while (position := data.find(secret[0], position)) >= 0:
        if secret.startswith(data[position:]):
            return len(data) - position
        position += 1
    return 0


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


PASSWORD_NAME = re.compile(
    r"PASSW|PASSPHRASE|SECRET|(API|ACCESS|AUTH|PRIVATE|HF)_?(KEY|TOKEN)"
    r"|(PASS|PWD?|AUTH|CREDS?|CREDENTIALS?)_?\d*$",
    re.IGNORECASE,
)
_SHELL_FOLDER = re.compile(r"(OLD)?PWD=/")
# Names of models and paths consist of words and numbers, as in Qwen2.5-7B or resnext101_32x8d.
_RANDOM_TEXT = re.compile(
    r"""[a-z]\d+[a-z]+\d+[a-z]  # digits among letters
    | [a-z\d]{30} | (?=[a-z]{0,15}\d)(?=\d{0,15}[a-z])[a-z\d]{16}  # too long for a word
    | ^(?=.*\d)(?=.*[a-z])(?!.*://)\S*([!\#%&^@]|\$(?![{(a-z_]))\S*$  # as rules for passwords ask
    """,
    re.IGNORECASE | re.VERBOSE,
)


def select_secret_values(variables: Sequence[tuple[str, str]]) -> tuple[list[str], list[str]]:
    """Return the secret and the doubtful values among an env file's variables, for ``SecretMask``.

    The others look like settings, which a log must still show.
    """
    secret = [
        value
        for name, value in variables
        if (PASSWORD_NAME.search(name) and not _SHELL_FOLDER.match(f"{name}={value}"))
        or has_url_secret(value)
        or _RANDOM_TEXT.search(value[:LONGEST_PASSWORD])
    ]
    return secret, [value for name, value in variables if SECRET_NAME.search(name)]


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
