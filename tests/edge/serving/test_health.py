"""The comparison of recent requests with a release's limits."""

import bisect

import numpy as np
import pytest

from edge.serving.health import Health
from fl.serving.release import Limits
from fl.serving.status import LATENCY_BOUNDS_MS, Counters


def test_polled_after_every_request_the_window_is_exactly_the_last_requests():
    failed = np.random.default_rng(1).random(3000) < 0.012
    health, counters, limits, breaches = Health(), Counters(), Limits(), []
    for has_failed in failed:
        counters.requests += 1
        counters.non_finite += int(has_failed)
        health.update("a", counters, limits)
        breaches.append(health.breach(limits) is not None)
    expected = np.convolve(failed, np.ones(200))[: len(failed)] > 2
    assert breaches == expected.tolist()
    assert 0 < expected.sum() < len(failed)


@pytest.mark.parametrize(
    ("polls", "is_breach"),
    [
        ([(1_000_000, 0), (1_000_010, 3)], True),  # a long good history does not dilute new errors
        ([(10_000, 50)], False),  # a busy server's single poll is judged by its rate
        ([(10_000, 150)], True),
        ([(500, 2), (1, 1), (2, 2), (3, 3)], True),  # counters that start again are not subtracted
    ],
)
def test_polls_of_any_size_are_judged_by_the_most_recent_requests(polls, is_breach):
    health = Health()
    for requests, errors in polls:
        health.update("a", Counters(requests=requests, server_errors=errors), Limits())
    assert (health.breach(Limits()) is not None) == is_breach


@pytest.mark.parametrize(
    ("slow_ms", "slow", "is_breach", "p95_ms"), [(30, 11, True, 50), (30, 10, False, 1), (25, 200, False, 25)]
)
def test_latency_is_a_breach_if_over_a_twentieth_of_the_requests_exceed_the_limit(slow_ms, slow, is_breach, p95_ms):
    counters, limits, health = Counters(requests=200), Limits(max_p95_ms=25), Health()
    for latency_ms in [slow_ms] * slow + [0.8] * (200 - slow):
        counters.latency_buckets[bisect.bisect_left(LATENCY_BOUNDS_MS, latency_ms)] += 1
    health.update("a", counters, limits)
    assert (health.breach(limits) is not None, health.p95_ms()) == (is_breach, p95_ms)
