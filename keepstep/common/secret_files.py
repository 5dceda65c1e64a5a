"""Recognizes the files that hold secrets. PURE.

Private keys and login files are never part of a job's code. Env files, such as ``.env``, also hold
settings. So the job gets them, but downloads leave them out.

Paths have forward slashes.
"""

from __future__ import annotations

import posixpath
import re

MAX_KEY_BYTES = 32 * 1024  # enough for a key with its chain of certificates
USE_SECRETS = "pass what the job needs in `secrets`"

_LOGIN_FILE = re.compile(
    r"""(^|/)(
        [._]netrc | \.git-credentials | \.pypirc | \.pgpass | \.my\.cnf | \.s3cfg | \.boto
        | \.vault-token | \.databrickscfg | \.modal\.toml | kaggle\.json | rclone\.conf
        | id_(rsa|dsa|ecdsa|ed25519)(_sk)? | \.(ssh|gnupg)/.+
        | \.aws/(credentials|(sso|cli)/cache/.+) | \.azure/(accessTokens|msal_token_cache)\.json
        | \.config/(gcloud/.+|gh/hosts\.yml) | application_default_credentials\.json
        | \.kube/config | kubeconfig | \.docker/config\.json
        | \.?(huggingface|keepstep)/(token|stored_tokens)
    )\Z""",
    re.VERBOSE,
)
# Only the start counts, because code and notebooks may mention these headers.
_KEY = re.compile(
    rb"""(\xef\xbb\xbf)?\s*(
        (?=-----BEGIN\ |Bag\ Attributes).*-----BEGIN\ [A-Z ]{0,20}PRIVATE\ KEY
        | ----\ BEGIN\ SSH2\ ENCRYPTED\ PRIVATE\ KEY | PuTTY-User-Key-File-
        | \{.*"private_key"\s*:\s*"-----BEGIN\   # a service account of Google Cloud
        | hf_[A-Za-z0-9]{30,}\s*\Z  # HF_HOME can give the token's folder any name
    )""",
    re.VERBOSE | re.DOTALL,
)
_ENV_FILE = re.compile(r"\.(env|envrc|flaskenv)([._~ (-].*)?|.+\.env(\.(local|bak|old)|~| .+)?")
_TEMPLATE = re.compile(r"(^|[._-])(example|sample|template|tmpl|tpl)($|[._-])")


def is_credential(path: str, content: bytes) -> bool:
    """Return whether a file is a private key or a login file.

    ``content``: empty for a file of more than MAX_KEY_BYTES.
    """
    return bool(_LOGIN_FILE.search(path) or _KEY.match(content))


def is_env_file(path: str) -> bool:
    """Return whether a file is a ``.env`` or a variant. A template is not."""
    name = posixpath.basename(path).lower()
    return bool(_ENV_FILE.fullmatch(name)) and not _TEMPLATE.search(name)


def is_secret_file(path: str) -> bool:
    """Return whether downloads leave a file out."""
    return is_env_file(path) or is_credential(path, b"")
