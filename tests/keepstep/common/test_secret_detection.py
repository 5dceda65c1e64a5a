"""What counts as a secret in a plain environment, and that a long value does not take long."""

import pytest

from keepstep.common.secrets import find_secrets, has_url_secret
from tests.machine_speed import limit_cpu_time


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("postgresql://user:secret@host/db", True),
        ("see redis://:secret@host", True),
        ("a@b, postgresql://user:80@host", True),
        ("https://host:8080/path@version", False),
        ("https://user@host", False),
        ("://user: secret@host", False),
        ("https://host/a?sort=key&Access%4Bey=1", True),
        ("https://host/a?key=&b=key", False),
        ("x://u:" + "p" * 1000 + "@", True),
        ("x://u:" + "p" * 1001 + "@", False),
    ],
)
def test_a_password_or_a_key_in_a_url_is_a_secret(text: str, expected: bool) -> None:
    assert has_url_secret(text) == expected


def test_a_variable_is_a_secret_by_its_name_or_by_its_value() -> None:
    assert find_secrets({"API_TOKEN": "x", "LR": "0.1", "DB": "x://u:p@h"}) == ["API_TOKEN", "DB"]


@pytest.mark.parametrize("part", ["://:", "://:1", "://:@", "&a=1", "&a", "%41"])
def test_a_long_value_takes_no_time(part: str) -> None:
    value = "x://?" + part * (128 * 1024 // len(part)) + "@"
    with limit_cpu_time(million_additions=40):
        for _ in range(5):
            has_url_secret(value)
