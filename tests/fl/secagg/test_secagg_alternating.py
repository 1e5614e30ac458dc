"""Secure runs that share their sites, and take turns between the stages."""

import dataclasses

import numpy as np
import pytest

from fl.secagg.driver import answer
from fl.secagg.errors import PolicyError
from fl.secagg.ledger import DATA
from fl.secagg.messages import STAGES
from tests.fl.secagg.test_secagg_driver import STATE_KEY, Processes
from tests.support.errors import raises_error
from tests.support.secagg.federation import NOW_S, Federation

pytestmark = pytest.mark.guarantee


def test_four_runs_alternate_with_half_a_day_between_stages_and_outlast_their_roster(tmp_path):
    roster = {"expires_s": NOW_S + 2 * 86_400}
    runs = [Federation(4, seed=seed, settings={"run_id": f"run-{seed}"}, roster_changes=roster) for seed in range(4)]
    files = Processes(runs[0], tmp_path).files
    sealed = {}
    now_s = NOW_S
    for _ in STAGES:
        for run in runs:
            now_s += 12 * 3600
            for name in run.server.asked:
                reply, sealed[run.seed, name] = answer(
                    files[name],
                    run.server.request_for(name),
                    sealed=sealed.get((run.seed, name)),
                    state_key=STATE_KEY,
                    model=run.local_model(name),
                    now_s=now_s,
                )
                run.server.receive(name, reply.payload, reply.vector)
            run.server.close_stage()
    for run in runs:
        np.testing.assert_allclose(run.server.result().mean_P, run.expected_mean(run.names), atol=1e-6)


class Query(Federation):
    def local_model(self, name):
        return dataclasses.replace(super().local_model(name), subjects=(DATA,))


def two_queries_before_unmasking(missing):
    first = Query(7)
    second = Query(7, seed=8, settings={"run_id": "run-2"})
    second.ledgers = first.ledgers
    second.open()
    for stage in STAGES[:-1]:
        first.play(stage)
        second.play(stage, dropped=second.names[:missing])
    return first, second


def test_of_two_alternating_queries_that_differ_by_one_site_only_the_first_is_unmasked():
    first, second = two_queries_before_unmasking(missing=1)
    first.play("unmask")
    for name in second.names[1:]:
        with raises_error(PolicyError, "differencing"):
            second.site_handles(name, second.server.request_for(name))


def test_two_alternating_queries_of_the_same_sites_are_both_unmasked():
    for query in two_queries_before_unmasking(missing=0):
        query.play("unmask")
        np.testing.assert_allclose(query.server.result().mean_P, query.expected_mean(query.names), atol=1e-6)
