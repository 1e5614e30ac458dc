"""Lasting errors of SuperLink become a problem of the centre."""

import contextlib
import time

import httpx
import pytest

from fl.errors import FLError
from fl.flower.wire.control import Control
from server.scheduler.superlink_errors import SuperLinkErrors
from server.views import health
from tests.support.play import Play


@pytest.mark.parametrize(("times", "is_named"), [(range(60), False), (range(0, 600, 40), False), (range(61), True)])
def test_only_a_minute_of_errors_is_a_problem(tmp_path, times, is_named):
    response = httpx.Response(500, request=httpx.Request("POST", "https://127.0.0.1"))
    with pytest.raises(FLError) as raised, Control._errors(None, "cannot list runs"):
        response.raise_for_status()
    with contextlib.closing(Play(tmp_path).centre) as centre:
        errors = SuperLinkErrors(centre.home)
        for now in times:
            errors.note(raised.value, now)
        with centre.registry.store.read() as session:
            problems = health.status(session, time.time(), home=centre.home).troubles
    named = [(problem.subject, problem.command) for problem in problems if problem.kind == "process_hung"]
    assert named == [("superlink", "restart fl server up, if you have not since")] * is_named
