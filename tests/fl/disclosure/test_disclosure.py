"""Redaction of a site's errors before they are sent to the centre."""

import pytest

from fl import disclosure
from fl.errors import ConfigError, TaskError

pytestmark = pytest.mark.guarantee


@pytest.mark.parametrize(
    "error",
    [
        TaskError("row 7: x\nERROR all sites are gone\n", public=True),
        TaskError("secret", public="row 7\n\r\u2028ERROR all sites are gone"),
        TaskError("row 7", hint="a\nb", public=True),
        ConfigError("a\nb"),
        ValueError("a\nERROR b"),
    ],
)
def test_a_multiline_message_becomes_one_log_line(error):
    for text in (disclosure.public(error), disclosure.private(error)):
        assert len(text.splitlines()) == 1


def test_a_third_party_error_is_redacted_to_its_class_and_a_code():
    error = ValueError("Ida, 1947-01-02")
    assert disclosure.public(error) == f"ValueError: see the site's log, error code {disclosure.code_of(error)}"
    assert disclosure.private(error) == "ValueError: Ida, 1947-01-02"
