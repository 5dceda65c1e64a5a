"""Wherever a function keeps something between calls, its digest changes or is unknown."""

import sys
from types import ModuleType

import pytest

from keepstep.dataloading.seek_checks import MAX_BYTES, digest_reachable_state

IMPORTS = "import abc, dataclasses, functools, logging, random, re, sqlite3, numpy, torch\n"
STATEFUL = [
    "s = {'a': [set()]}\ndef g(n): s['a'][0].add(n)\ndef f(n): [g(n) for _ in 'x']",
    "def f(n, seen=[]): seen.append(n)",
    "last = 0.5\ndef f(n): global last; last += n",
    "class A: seen = []\nclass B(A):\n def __call__(self, n): self.seen.append(n)\nf = B()",
    "s = []\nclass A:\n @staticmethod\n def g(n): s.append(n)\n def f(self, n): self.g(n)\nf = A().f",
    "class A:\n def __getstate__(self): return {}\n def f(self, n): self.n = n\nf = A().f",
    "s = []\ndef f(n): import script; script.s.append(n)",
    "@functools.cache\ndef s(): return []\ns()\ndef f(n): s().append(n)",
    "f = functools.partial(numpy.zeros(9).put, 3)",
    "t = torch.zeros(9)\ndef f(n): t[n] = 1",
    "r = random.Random(1)\ndef f(n): r.random()",
]
UNREADABLE = [
    "db = sqlite3.connect(':memory:')\ndef f(n): db.close()",
    "g = (n for n in range(9))\ndef f(n): next(g)",
    f"table = bytes({MAX_BYTES})\ndef f(n): table[n]",
]
STATELESS = [
    "words, log = re.compile('a'), logging.getLogger('a')\ndef f(n): import json; log.debug(words.findall(json.dumps(n)))",
    "t = torch.ones(3)\ndef f(n): return n and f(n - 1) + t + numpy.ones(1).item()",
    "@dataclasses.dataclass\nclass A(abc.ABC):\n n: int = 1\n @property\n def m(self): return 2\n def f(self, n): self.m\nf = A().f",
]


@pytest.mark.parametrize("code", [*STATEFUL, *UNREADABLE, *STATELESS])
def test_only_a_stateless_function_keeps_its_digest_after_a_call(monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    monkeypatch.setitem(sys.modules, "script", script := ModuleType("script"))
    exec(IMPORTS + code, vars(script))
    before = digest_reachable_state(script.f)
    assert digest_reachable_state(script.f) == before
    script.f(1)
    assert (before is None, digest_reachable_state(script.f) != before) == (code in UNREADABLE, code in STATEFUL)
