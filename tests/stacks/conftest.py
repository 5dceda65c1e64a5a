"""Tests of the libraries in ``newest.txt``. They get their own environment, because transformers imports any of them that it finds."""

from tests.keepstep.conftest import shm, warm_trainers  # noqa: F401
