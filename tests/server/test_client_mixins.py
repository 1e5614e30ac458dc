"""The client's public mixins work as in 0.2.0, with a subclass's transport, and as in 0.3.0, with a URL."""

import contextlib

import httpx
import pytest
from pydantic import TypeAdapter

from server.client import Client
from server.client.errors import CentreTooOldError
from server.client.forecasts import ForecastMethods
from server.client.pipelines import PipelineMethods


def test_a_subclass_of_pipeline_methods_needs_only_its_own_request():
    class Own(PipelineMethods):
        def _request(self, kind, method, path, purpose, **options):
            calls.append((method, path, purpose, options["params"]))
            return TypeAdapter(kind).validate_python([] if path == "/pipelines" else {"items": [], "next": None})

    calls = []
    assert (Own().pipelines(), Own().executions("nightly", limit=5)) == ((), [])
    assert calls == [
        ("GET", "/pipelines", "run pipelines", {}),
        ("GET", "/executions", "run pipelines", {"pipeline": "nightly", "limit": 5}),
    ]


def test_a_subclass_of_forecast_methods_needs_only_the_three_methods_that_were_abstract():
    class Own(ForecastMethods):
        def _get(self, kind, path, **params):
            return path

        def _change(self, method, path, body=None):
            raise LookupError(method, path, body)

        def _needs_route(self, purpose):
            return contextlib.nullcontext()

    assert Own().backtest() == "/forecasts/backtest"
    with pytest.raises(LookupError) as raised:
        Own().forecast(project="a")
    assert raised.value.args == ("POST", "/forecasts", {"project": "a"})


@pytest.mark.parametrize(("mixin", "method"), [(ForecastMethods, "forecast"), (PipelineMethods, "executions")])
def test_a_mixin_with_a_url_sends_its_requests_there(mixin, method):
    old_centre = httpx.MockTransport(lambda request: httpx.Response(404, json={"detail": "not found"}))
    with mixin("https://127.0.0.1", "token", transport=old_centre) as client, pytest.raises(CentreTooOldError):
        getattr(client, method)()


def test_a_client_needs_a_url_and_a_token():
    with pytest.raises(TypeError, match="'url' and 'token'"):
        Client()
