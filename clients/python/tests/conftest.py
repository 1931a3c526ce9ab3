"""Keeps the settings of the user, which could name another cluster, from the tests."""

import pytest


@pytest.fixture(autouse=True)
def without_settings(monkeypatch):
    for name in ("QUORATE_ENDPOINTS", "QUORATE_TLS_DIR", "QUORATE_TLS_NAME", "QUORATE_ACCESS_TOKEN"):
        monkeypatch.delenv(name, raising=False)
