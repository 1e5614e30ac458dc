"""Helpers for tests of uploaded tasks."""

from pathlib import Path

import pytest

from fl.system.confinement import centre_confinement

_REASON = centre_confinement.unavailable_reason(Path(__file__))
needs_confinement = pytest.mark.skipif(bool(_REASON), reason=_REASON)
on_older_landlock_too = pytest.mark.parametrize(
    "abi",
    [
        pytest.param(0 if _REASON else centre_confinement.landlock_abi(), id="native"),
        pytest.param(2, id="debian-12", marks=pytest.mark.extended),
        pytest.param(4, id="ubuntu-24.04", marks=pytest.mark.extended),
    ],
)


def use_landlock_abi(monkeypatch, abi):
    """Confine processes with only the rights of this ABI."""
    if centre_confinement.landlock_abi() < abi:
        pytest.skip(f"the kernel lacks Landlock ABI {abi}")
    monkeypatch.setattr(centre_confinement, "landlock_abi", lambda: abi)
