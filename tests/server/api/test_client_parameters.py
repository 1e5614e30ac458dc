"""The keyword arguments that the client passes on are those of its routes."""

import pytest

from server.client import parameters

PAGING = {"limit", "after"}


@pytest.mark.parametrize(
    ("declared", "method", "path", "set_by_client"),
    [
        (parameters.SiteQuery, "get", "sites", set()),
        (parameters.FacetQuery, "get", "run-facets", set()),
        (parameters.RunQuery, "get", "runs", PAGING),
        (parameters.TimelineQuery, "get", "runs/{name}/timeline", set()),
        (parameters.UsageQuery, "get", "usage", set()),
        (parameters.ModelQuery, "get", "models", PAGING),
        (parameters.AuditQuery, "get", "audit", PAGING),
        (parameters.EventQuery, "get", "events", set()),
        (parameters.RetentionQuery, "get", "retention", set()),
        (parameters.AppFields, "post", "apps", {"bundle"}),
        (parameters.RunFields, "post", "runs", set()),
        (parameters.ModelFields, "post", "models", set()),
        (parameters.ForecastFields, "post", "forecasts", set()),
    ],
)
def test_the_client_declares_the_parameters_of_the_route(shared_control_plane, declared, method, path, set_by_client):
    schema = shared_control_plane.app.openapi()
    route = schema["paths"][f"/api/v1/{path}"][method]
    if method == "get":
        accepted = {parameter["name"] for parameter in route["parameters"] if parameter["in"] == "query"}
    else:
        model = route["requestBody"]["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
        accepted = set(schema["components"]["schemas"][model]["properties"])
    assert set(declared.__annotations__) == accepted - set_by_client
