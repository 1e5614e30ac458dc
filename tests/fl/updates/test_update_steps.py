"""Steps that an update goes through, forwards at the site and backwards at the server."""

import dataclasses
from functools import partial

import numpy as np
import pytest

from fl.arrays import vector_of
from fl.policy.owner_policy import OPEN
from fl.protocol.port import Request
from fl.secagg.ciphers import cipher, fill
from fl.secagg.profiles import AES_SUITE
from fl.tasks import Site, TrainingConfig, create
from fl.updates import ClipNorm, InvalidUpdateError, LocalUpdate, Quantise, Step, Weigh, at_server, at_site
from fl.worker.worker import Worker


def update_of(*numbers, num_examples=10):
    return LocalUpdate(vector_P=np.array(numbers, np.float32), num_examples=num_examples)


@dataclasses.dataclass(frozen=True)
class Shift(Step):
    """An example of a custom step: adds at the site what it subtracts at the server."""

    by: float

    def at_site(self, update):
        return dataclasses.replace(update, vector_P=update.vector_P + np.float32(self.by))

    def at_server(self, sum_P, weight):
        return sum_P - np.float32(self.by)


def quantise(key):
    stream = cipher(key, 0, AES_SUITE)
    return Quantise(
        sizes_T=(2, 1), clips_T=(4.0, 8.0), largest=2**20, dtype=np.dtype("<u4"), dither=partial(fill, stream)
    )


def test_all_steps_together_yield_the_mean_of_two_sites():
    steps = ClipNorm(5.0), Shift(1.0), Weigh(20)
    updates = [update_of(3, 4, 0, num_examples=10), update_of(30, 0, 40, num_examples=40)]
    sent = [at_site((*steps, quantise(bytes([i]) * 32)), update) for i, update in enumerate(updates)]
    assert [it.weight for it in sent] == [0.5, 1.0]
    assert [it.clipped for it in sent] == [1, 0]  # 3 + 1 fits into 4, 4 + 1 does not
    total = sent[0].vector_P + sent[1].vector_P
    mean = at_server((*steps, quantise(bytes(32))), total, 1.5)
    np.testing.assert_allclose(mean, [(0.5 * 3 + 3) / 1.5, (0.5 * 3 + 0) / 1.5, (0.5 * 0 + 4) / 1.5], atol=1e-4)
    np.testing.assert_array_equal(updates[1].vector_P, [30, 0, 40])


@pytest.mark.parametrize(
    ("update", "message"),
    [
        (update_of(1, np.nan, 0), "the update contains NaN or infinity"),
        (update_of(1, 2), "the update has 2 parameters, but the model has 3"),
        (
            dataclasses.replace(update_of(1, 2, 3), weight=0.0),
            "the update's weight is 0, must be above 0 and at most 1",
        ),
    ],
)
def test_an_invalid_update_is_refused_with_the_cause(update, message):
    with pytest.raises(InvalidUpdateError) as caught:
        quantise(bytes(32)).at_site(update)
    assert caught.value.message == message


def test_a_worker_applies_its_steps_to_an_unmasked_update():
    task, training = create("digits", {"network": "mlp"}), TrainingConfig(max_batches=2)
    worker = Worker(task, training, Site("site-1", partition_id=0, num_partitions=10), policy=OPEN)
    model = worker.answer(Request(phase="initialise", round=0, attempt=1, seed=1), None).arrays
    request = Request(phase="train", round=1, attempt=1, seed=1)
    plain = vector_of(worker.answer(request, model).arrays)
    length = float(np.linalg.norm(plain))
    clipped = dataclasses.replace(worker, steps=(ClipNorm(length / 2),)).answer(request, model)
    assert list(clipped.arrays) == list(model)
    np.testing.assert_allclose(vector_of(clipped.arrays), plain / 2, rtol=1e-5)
