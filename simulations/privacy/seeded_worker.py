"""A simulated site of a private run: a deployed site's code, with noise that is derived from the run's seed."""

from __future__ import annotations

from pathlib import Path

from fl import seeding
from fl.protocol.operations import Operation, RunQuery, operation_of
from fl.protocol.port import Request
from fl.worker.compute import training_config_for
from fl.worker.privacy import PrivateSite
from fl.worker.worker import Worker


class _SeededSite(PrivateSite):
    def _random(self, request: Request, purpose: str) -> bytes:
        operation = operation_of(request)
        asked = repr(operation.query if isinstance(operation, RunQuery) else None)
        return seeding.generator(request.seed, purpose, self.site.id, request.attempt, asked).bytes(32)

    @staticmethod
    def _secret(home: Path) -> int:
        return 0


class SeededWorker(Worker):
    """A simulated site of a private run."""

    def private_site(self, request: Request, operation: Operation) -> PrivateSite:
        """Return a private site whose noise follows from a seed."""
        assert self.policy
        training = training_config_for(request, self.training, operation=operation)
        return _SeededSite.of(self.task, training, self.site, request, self.home, self.policy.privacy)
