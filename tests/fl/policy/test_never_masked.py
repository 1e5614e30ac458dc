"""Without a permission, no unmasked reply of any operation distinguishes two sites with different records."""

import dataclasses

import pytest

from fl.data.access import DataAccess
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.request_checks import RULES
from fl.protocol import operations
from fl.protocol.site_state import StateRef
from fl.queries import RowCount
from fl.runfile import options
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.personalisation import PersonalisationConfig
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.worker import releases
from fl.worker.state_store import DirectoryStore
from fl.worker.worker import Worker
from tests.support import pages
from tests.support.policy_site import DECLARED, TASK, write_table

pytestmark = pytest.mark.guarantee

FIELDS = {
    operations.FetchBase: {"entry": "none"},
    operations.CompareModels: {"outline": "", "sender": "a"},
    operations.SendIdentical: {"sums": ()},
    operations.SendCall: {"sums": ()},
    operations.TrainBaseline: {"settings": {"rounds": 1}, "through": 1, "schedule_rounds": 1},
    operations.CompareBaseline: {"rounds": 1},
    operations.RunQuery: {"query": RowCount().to_options()},
}
"""The fields without a default."""
EARLIER = {
    operations.CompareBaseline: operations.TrainBaseline,
    operations.EvaluatePersonalised: operations.Personalise,
}
TABLES = {"small": {"rows": 211, "ill": 40, "seed": 1}, "large": {"rows": 487, "ill": 300, "seed": 2}}


def variants(kind):
    """Yield the operation, and the same with each of its flags set."""
    operation = kind(**FIELDS.get(kind, {}))
    yield operation
    for field in dataclasses.fields(kind):
        if field.default is False:
            yield dataclasses.replace(operation, **{field.name: True})


OPERATIONS = [operation for kind in RULES for operation in variants(kind)]


def name_of(operation):
    flags = [field.name for field in dataclasses.fields(operation) if getattr(operation, field.name) is True]
    return "-".join([type(operation).__name__, *flags])


def replies(directory, operation, *, is_permitted):
    """Return all that the centre receives from each of two sites with the default policy."""
    task = registry.create("tabular", options(TASK))
    is_personalised = type(operation) in (operations.Personalise, operations.EvaluatePersonalised)
    training = TrainingConfig(personalisation=PersonalisationConfig(method="finetune") if is_personalised else None)
    access = DataAccess(declarations=DECLARED, id_column="patient", permits_unmasked=is_permitted)
    earlier = [next(variants(EARLIER[type(operation)]))] if type(operation) in EARLIER else []
    found = []
    for name, table in TABLES.items():
        site = Site("a", write_table(directory / name, **table), access=access)
        store = DirectoryStore(directory / f"state-{name}", durable=False)
        worker = Worker(task, training, site, policy=OwnerPolicy(), store=store)
        for step in (*earlier, operation):
            request = step.request(round=1, attempt=1, seed=1, cohort=3)
            state = StateRef(run="run") if isinstance(step, operations.Personalise) or is_personalised else None
            reply = worker.answer(request, initial_arrays(task, 1), state=state)
        arrays = reply.arrays and {key: value.tolist() for key, value in reply.arrays.items()}
        found.append(dataclasses.replace(reply, arrays=arrays, release=None))
    return found


@pytest.mark.parametrize("operation", OPERATIONS, ids=name_of)
def test_an_unmasked_reply_is_a_refusal_or_the_same_for_other_records(tmp_path, operation):
    small, large = replies(tmp_path, operation, is_permitted=False)
    assert small == large
    rule = RULES[type(operation)]
    if not isinstance(operation, operations.SendIdentical | operations.SendCall):  # it has no comparison to verify
        assert bool(small.failure) == bool(rule.releases), small.failure
    if rule.releases and not rule.needs_masks:
        assert "secagg.unmasked" in small.failure.reason


@pytest.mark.parametrize(
    "operation",
    [operations.CheckData(with_counts=True), operations.Evaluate(), operations.Train()],
    ids=name_of,
)
def test_the_same_comparison_distinguishes_the_sites_with_a_permission(tmp_path, operation):
    small, large = replies(tmp_path, operation, is_permitted=True)
    assert (small.failure, large.failure) == (None, None)
    assert small != large


def test_the_manual_lists_exactly_the_replies_that_are_never_masked():
    section = (pages.ROOT / "docs/reference/egress-log.md").read_text().split("## Replies that are never masked")[1]
    cells = [line.split("|")[1] for line in section.split("\n## ")[0].splitlines() if line.startswith("| `")]
    listed = {name for cell in cells for name in cell.split("`")[1::2]}
    assert listed == {releases.NAMES[kind] for kind, rule in RULES.items() if not rule.releases}
