"""Algorithms that are a sequence of sums, and the runner that journals each sum.

A workflow's state is never stored. After a crash the runner replays the journaled sums through ``absorb``, so no site
is asked again and no privacy budget is spent again. A raw sum can reveal more than the result that is computed from it,
so only the server's user can read its file, and the engine deletes the files once the result is journaled.
"""

from __future__ import annotations

import abc
import base64
import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Generic, TypeVar

import numpy as np

from fl.aggregation.aggregator import Aggregator, Sum, digest_of
from fl.aggregation.exchange import Window
from fl.arrays import I64, Arrays
from fl.errors import RunError, TooFewSitesError
from fl.journal import events, spool, upgrade
from fl.journal.spool import SUMS
from fl.queries import Query
from fl.system.files import write_atomic
from fl.workflows import complete_model
from fl.workflows.retry import CohortPolicy

State = TypeVar("State")
T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """A query whose sum a workflow needs.

    Attributes:
        query: The query.
        model: The file of the model that the query is about, if any.
        arrays: Tensors to send in place of such a file.
    """

    query: Query
    model: Path | None = None
    arrays: Arrays | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Result:
    """A workflow's result as plain data, and the sum whose sites it describes."""

    value: dict[str, Any]
    basis: Sum


class Workflow(abc.ABC, Generic[State]):
    """An algorithm that is a sequence of sums. Its methods must be deterministic: a resumed run repeats them."""

    @abc.abstractmethod
    def start(self) -> State:
        """Return the state before the first sum."""

    @abc.abstractmethod
    def next(self, state: State) -> Step | Result:
        """Return the next query, or the result."""

    @abc.abstractmethod
    def absorb(self, state: State, total: Sum) -> State:
        """Return the state after the sum that ``next`` requested."""

    def recover(self, state: State, error: TooFewSitesError, excluded: Mapping[str, str]) -> State:
        """Return the state after that sum has failed. By default the workflow fails too."""
        raise error


class Runner:
    """Runs the workflow called ``name`` of a run: waits for its sites, journals its sums, and resumes it."""

    def __init__(self, aggregator: Aggregator, name: str) -> None:
        self._aggregator, self.name = aggregator, name
        self._exchange, self._journal = aggregator.exchange, aggregator.exchange.journal

    def run(self, workflow: Workflow[State], sites: Sequence[str], excluded: Mapping[str, str]) -> Result:
        """Run a workflow to its result. Each sum after the first is asked of the survivors of the previous one.

        Args:
            workflow: The workflow.
            sites: The cohort of the first sum, sorted.
            excluded: Why other sites are not in the cohort.

        Raises:
            TooFewSitesError: If a sum fails and the workflow does not recover.
        """
        state, number = workflow.start(), 1
        while isinstance(step := workflow.next(state), Step):
            excluded = dict(excluded)
            try:
                total = self._replay(number, step) or self._ask(number, step, sites, excluded)
            except TooFewSitesError as err:
                state = workflow.recover(state, err, excluded)
                continue
            state, sites, excluded, number = workflow.absorb(state, total), total.survivors, total.excluded, number + 1
        return step

    def retry(
        self,
        purpose: str,
        cohort: Callable[[], Sequence[str]],
        attempt: Callable[[Sequence[str]], T],
        *,
        await_hours: bool = True,
        hint: str = "fl data check RUN.toml lists each site's problems; a run that sets task.scale needs no [data]",
    ) -> T:
        """Call ``attempt`` with a new cohort until it succeeds.

        An attempt does not count as a failure if a site was outside its training window. With ``await_hours`` the
        next attempt waits for that site's window; otherwise it starts as soon as ``cohort`` returns.

        Raises:
            TooFewSitesError: After ``round.attempts`` failures, with ``purpose`` and ``hint``.
        """
        exchange, closed_before = self._exchange, dict[str, float]()

        def choose() -> Sequence[str]:
            nonlocal closed_before
            closed_before = exchange.closed()
            return cohort()

        def is_excused(sites: Sequence[str], max_wait: Window) -> bool:
            if await_hours:
                return exchange.await_hours(purpose, sites, max_wait)
            if exchange.is_outage(sites):
                return True
            return bool(exchange.closed().items() - closed_before.items() and max_wait.left_s)

        def on_failure(_sites: Sequence[str], err: TooFewSitesError, failures: int) -> None:
            if failures >= exchange.config.attempts:
                raise TooFewSitesError(f"{purpose}: {err.message}", hint=hint, cause=err.cause) from err

        return CohortPolicy(choose, is_excused, on_failure).retry(exchange, attempt)

    def _ask(self, number: int, step: Step, sites: Sequence[str], excluded: dict[str, str]) -> Sum:
        self._exchange.await_return(sites)  # because sites refuse a masked sum that lacks exactly one
        return self._record(number, step, sites, excluded)

    def _record(self, number: int, step: Step, sites: Sequence[str], excluded: dict[str, str]) -> Sum:
        """Get a sum from the sites, and journal it: first its file, then its event."""
        directory = self._journal.directory
        (directory / SUMS).mkdir(mode=0o700, exist_ok=True)
        with contextlib.ExitStack() as stack:
            model = stack.enter_context(complete_model.trained_file(step.model, directory)) if step.model else None
            if step.arrays:
                model = directory / SUMS / f"{self.name}-{number}.safetensors"
                stack.callback(model.unlink, missing_ok=True)
                try:
                    spool.spool(model, step.arrays, None, durable=False)
                except spool.UnusableError as err:
                    raise RunError(f"the tensors of sum {number} cannot be sent: {err.message}") from err
            total = self._aggregator.sum(step.query, sites, model, excluded)
        fields = dataclasses.asdict(total) | {"receipt": total.receipt.hex(), "vector_P": _packed(total.vector_P)}
        data = json.dumps(fields, default=np.ndarray.tolist).encode()
        write_atomic(self._path(number), data, mode=0o600)
        self._journal.append(
            events.SumRecorded(
                workflow=self.name,
                step=number,
                query_digest=digest_of(step.query.to_options()),
                survivors=total.survivors,
                digest=hashlib.sha256(data).hexdigest(),
            )
        )
        return total

    def _replay(self, number: int, step: Step) -> Sum | None:
        """Return a step's journaled sum; ``None`` if there is none for this query, or its file is gone or damaged."""
        recorded, path = self._journal.state.sums.get(self.name, []), self._path(number)
        if len(recorded) < number or not path.exists():
            return None
        event, data = recorded[number - 1], path.read_bytes()
        if (event.query_digest, event.digest) != (digest_of(step.query.to_options()), hashlib.sha256(data).hexdigest()):
            return None
        fields = json.loads(data)
        return Sum(
            vector_P=_unpacked(upgrade.sum_vector(fields["vector_P"])),
            survivors=event.survivors,
            excluded=fields["excluded"],
            per_site={site: np.array(numbers, np.int64) for site, numbers in fields["per_site"].items()},
            receipt=bytes.fromhex(fields["receipt"]),
            noise=fields["noise"],
            absent=fields.get("absent", {}),
        )

    def _path(self, number: int) -> Path:
        return self._journal.directory / SUMS / f"{self.name}-{number}.json"


def _packed(vector_P: I64) -> dict[str, str]:
    """Return the bytes in Base64, because a JSON list of histograms takes a tenth of the time of their masked sum."""
    narrow_P = vector_P.astype("<i4")
    stored_P = narrow_P if np.array_equal(narrow_P, vector_P) else vector_P.astype("<i8")
    return {"dtype": stored_P.dtype.str, "base64": base64.b64encode(stored_P.tobytes()).decode()}


def _unpacked(stored: Mapping[str, str]) -> I64:
    return np.frombuffer(base64.b64decode(stored["base64"]), stored["dtype"]).astype(np.int64)
