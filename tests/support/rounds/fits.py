"""A small custom analysis, and in-process sites in simulated time that can be lost while they fit it."""

import dataclasses

import numpy as np

from fl.analyses import Analysis, Estimates, Reals, Step
from fl.errors import TaskError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import EVENTS, Journal
from fl.protocol.operations import ANALYSIS, RunQuery, operation_of
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.workflows.kinds import engine_for
from simulations.engine.secure import secure_federation
from simulations.world.clock import VirtualTime
from tests.support.rounds.hospitals import answer, write_tables
from tests.support.rounds.working import WorkingSites

TASK = {"name": f"{__name__}:CentralMoments", "target": "age", "columns": ["crp"]}
SUMS = 3


@dataclasses.dataclass(frozen=True, kw_only=True)
class CentralMoments(Analysis):
    """The mean of a column, and its second and third central moments."""

    target: str
    mistake: str = ""

    def source(self):
        return self.table(self.target)

    def check_rows(self, rows):
        if (rows[self.target] < 0).any():
            raise TaskError(f"column {self.target} has a negative value", public=True)

    def fields(self, step):
        return {"sum": Reals(1)}

    def answer(self, step, rows):
        centre = step.arrays["centre"][0] if step.arrays else 0
        return {"sum": [((rows[self.target] - centre) ** step.arguments["power"]).sum()]}

    def workflow(self, options):
        total = yield Step("moment", {"power": 1})
        moments = [total["sum"][0] / total.rows]
        model = {"centre": np.float32(moments)}
        for power in (2, 3):
            total = yield Step("moment", {"power": power}, model)
            moments.append(total["total" if self.mistake == "key" else "sum"][0] / total.rows)
        model = {"centre": np.float32([np.nan])} if self.mistake == "model" else model
        estimates = Estimates(title="Moments", tables={"moments": [{"value": it} for it in moments]}, model=model)
        return None if self.mistake == "result" else estimates

    def predict(self, model, rows):
        return np.full(len(rows), model["centre"][0], np.float64)


def number_of(request):
    """Return the number of the sum that a request asks a site to compute; 0 for any other request."""
    operation = operation_of(request)
    is_sum = isinstance(operation, RunQuery) and operation.query.get("kind") == ANALYSIS
    return operation.query["number"] if is_sum else 0


class UnreliableSites(WorkingSites):
    """Sites whose failures a test scripts.

    Attributes:
        offline: Until when each site is offline, in simulated seconds.
        failure: Called before a site answers a request; returns the ``Failure`` to send instead, if any.
    """

    def __init__(self, config, directories, secure):
        super().__init__(config, directories, secure)
        self.time, self.offline, self.failure = VirtualTime(), {}, lambda site, request: None

    def online(self):
        return [site for site in super().online() if self.offline.get(site, 0) <= self.time.now_s]

    def replies(self, timeout_s):
        if not self._due:
            self.time.advance(self.time.now_s + timeout_s)
        while self._due:
            site, request, arrays, payload = self._due.popleft()
            if failure := self.failure(site, request):
                self.seen.append(Reply(site=site, request=request, failure=failure))
            else:
                self.seen.append(self.workers[site].answer(request, arrays, payload))
            yield self.seen[-1]

    def asked(self, site="site-1"):
        """Return the numbers of the sums that a site was asked for, in order."""
        return [number for reply in self.seen if reply.site == site and (number := number_of(reply.request))]


class Study:
    """The sites and the journal of one run of an analysis."""

    def __init__(self, folder, *, sites=3, secure=False, **tables):
        self.tables, self.data = write_tables(folder, *range(30, 30 + sites))
        self.directory, self.credentials, parts = folder / "run", None, None
        self.config = RunConfig.from_dict(
            {"task": TASK, "analysis": {}, **({"secagg": {}} if secure else {}), **tables}
        )
        if secure:
            (folder / "keys").mkdir()
            self.credentials, parts = secure_federation(folder / "keys", list(self.data))
        self.sites = UnreliableSites(self.config, self.data, parts)

    def write(self, site, table):
        table.to_csv(self.data[site] / "patients.csv", index=False)

    def serve(self):
        """Run or resume the journal, and return its state."""
        clock = self.sites.time.clock()
        if not (self.directory / EVENTS).exists():
            Journal.create(self.directory, self.config.to_dict(), clock=clock).close()
        with Journal(self.directory, clock=clock) as journal:
            strategy = create_aggregator(self.config.strategy)
            return engine_for(self.config.kind)(
                journal, self.config, self.sites, strategy, credentials=self.credentials
            ).run()

    def result(self):
        return answer(self.directory)

    def check_result(self, sites):
        """Compare the result with NumPy on the complete rows of these sites, given by their numbers."""
        ages = np.concatenate([self.tables[number - 1].dropna().age for number in sites])
        centred, found = ages - float(np.float32(ages.mean())), self.result()
        assert (found["sites"], found["rows"]) == ([f"site-{number}" for number in sites], len(ages))
        expected = [ages.mean(), (centred**2).mean(), (centred**3).mean()]
        np.testing.assert_allclose([row["value"] for row in found["tables"]["moments"]], expected, rtol=1e-12)
