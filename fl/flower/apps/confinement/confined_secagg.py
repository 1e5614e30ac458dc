"""``SecureGrid`` in a confined app. The app has only public credentials, and its parent runs each round."""

from __future__ import annotations

import types
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn, cast

from fl.aggregation.credentials import Credentials
from fl.errors import RunError
from fl.flower.apps.confinement.confined_wire import Call, InvalidCallError
from fl.flower.apps.grid import AppGrid, SecureRound, SecureSum
from fl.flower.secagg.resumable import RoundSettings
from fl.flower.secagg.workflow import RoundRunner, run_round
from fl.secagg.identity import Identity
from fl.workflows.confined import load_secagg_directory

MAX_SETTINGS_CHARS = 64 * 1024

Public = tuple[bytes, bytes, bytes]
"""The centre's public key, the signed roster, and the public key that signed it."""


class SecureRounds:
    """The parent's side, which has the centre's key.

    Args:
        grid: The top layer of the run's Grid.
        journal_directory: The run's directory.
    """

    def __init__(self, grid: AppGrid, journal_directory: Path) -> None:
        self._grid, self._journal_directory = grid, journal_directory

    def public_credentials(self) -> Public:
        """Return the part of the credentials that every site has too."""
        credentials = self._credentials()
        return credentials.identity.public, credentials.roster, credentials.authority

    def run(self, call: Call) -> SecureSum:
        """Run or replay the round that a call describes."""
        if len(settings := call.get("settings", str)) > MAX_SETTINGS_CHARS:
            raise InvalidCallError(f"its settings exceed {MAX_SETTINGS_CHARS:,} characters")
        return run_round(self._grid, call.messages(), RoundSettings.from_json(settings), self._credentials())

    def _credentials(self) -> Credentials:
        return Credentials.from_directory(load_secagg_directory(self._journal_directory))


def settings_of(run: SecureRound) -> str:
    """Return the settings from which the parent runs the same round."""
    if not isinstance(run, RoundRunner):
        raise RunError("an uploaded app can run a secure round only with SecureGrid or SecAggWorkflow")
    return run.settings.to_json()


def use_public_credentials(fetch: Callable[[], Public]) -> None:
    """Make ``Credentials.from_directory`` in the child return the centre's credentials without their private key."""

    class PublicCredentials(Credentials):
        def newest(self) -> Credentials:
            return from_directory(Path())

        def session(self, *_: Any, **__: Any) -> NoReturn:
            raise RunError(
                "an uploaded app cannot run secure aggregation itself, because it does not have the centre's key",
                hint="pass SecureGrid the Grid that the ServerApp received, without a wrapper",
            )

    def from_directory(directory: Path) -> Credentials:
        del directory  # the parent knows the real one
        public, roster, authority = fetch()
        return PublicCredentials(
            identity=cast(Identity, types.SimpleNamespace(name="aggregator", public=public)),
            roster=roster,
            authority=authority,
        )

    cast(Any, Credentials).from_directory = staticmethod(from_directory)
