"""Fuzzes the API with requests that its OpenAPI schema allows, and with requests that it forbids.

Schemathesis takes two seconds to import, so the tests import it themselves and collection stays fast.
"""

import pytest
from hypothesis import HealthCheck, Phase, given, settings, strategies

from tests.support import control_planes

pytestmark = pytest.mark.extended

CASES = 25
"""Requests per operation and mode."""


def no_bug(context, answer, case):
    """Reject status 500, which is a bug; 503 only means that a dependency is unavailable."""
    assert answer.status_code != 500, answer.text


ENDLESS = "/api/v1/events"
"""An endless stream, which is tested separately."""

KNOWN = {
    "runs": {"name": "20261126-digits"},
    "sites": {"id": "north"},
    "models": {"reference": "production"},
    "aliases": {"name": "production"},
    "releases": {"name": "production"},
    "users": {"name": "ada"},
}
"""Path parameters of existing resources, by collection."""

SIGNED_IN = {"Authorization": f"Bearer {control_planes.LOCAL_TOKEN}"}


@pytest.fixture(scope="module")
def operations(tmp_path_factory, store_backend):
    folder = tmp_path_factory.mktemp("centre")
    control_plane = control_planes.create(folder, access={"writes_per_minute": 1e9, "sign_ins_per_minute": 1e9})
    control_planes.fill(control_plane.store, folder)
    control_plane.users.add_user(control_planes.OPERATOR, "ada")
    import schemathesis

    schema = schemathesis.openapi.from_asgi("/api/v1/openapi.json", control_plane.app, headers=SIGNED_IN)
    found = [result.ok() for result in schema.get_all_operations()]
    return [operation for operation in found if operation.path != ENDLESS]


@pytest.mark.parametrize("mode", ["positive", "negative"], ids=["allowed", "forbidden"])
@pytest.mark.timeout(500)
def test_no_request_causes_a_500_and_every_response_matches_the_schema(operations, mode):
    from schemathesis import GenerationMode
    from schemathesis.specs.openapi import checks

    conform = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]
    assert len(operations) > 35
    problems = []
    for operation in operations:
        if mode == "negative" and not _has_input(operation):
            continue

        @given(case=operation.as_strategy(generation_mode=GenerationMode(mode)), is_known=strategies.booleans())
        @settings(
            max_examples=CASES,
            deadline=None,
            derandomize=True,
            database=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        def every(case, is_known):
            if is_known:  # otherwise nearly every request would be a 404
                case.path_parameters = {**case.path_parameters, **KNOWN.get(case.operation.path.split("/")[3], {})}
            case.call_and_validate(headers=SIGNED_IN, checks=[no_bug, *conform])

        try:
            every()
        except BaseExceptionGroup as err:
            problems.append(f"{operation.label}: {err.exceptions[0]}")
        except Exception as err:
            problems.append(f"{operation.label}: {type(err).__name__}: {err}")
    assert not problems, "\n\n".join(problems)


def _has_input(operation):
    return any((*operation.path_parameters, *operation.query, *operation.headers, *operation.body))
