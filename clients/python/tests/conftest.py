"""Keeps the settings of the user, which could name another cluster, from the tests."""

import pytest


@pytest.fixture(autouse=True)
def without_settings(monkeypatch):
    for name in ("ENDPOINTS", "TLS_DIR", "TLS_NAME", "ACCESS_TOKEN", "DIRECT"):
        monkeypatch.delenv(f"QUORATE_{name}", raising=False)
