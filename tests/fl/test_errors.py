"""The stable code and key of an error."""

import pickle

import pytest

from fl.errors import ConfigError, FLError, NotNowError, TooFewSitesError
from fl.journal.spool import UnusableError
from fl.secagg.errors import RestartError
from tests.support.errors import raises_error


@pytest.mark.parametrize(
    ("error", "code", "key"),
    [
        (FLError("x"), "failed", None),
        (TooFewSitesError("x", hint="wait"), "too_few_sites", None),
        (ConfigError("x", public="y", code="empty", key="gateways"), "empty", "gateways"),
        (NotNowError("x", until_s=5.0, key="hours.work"), "not_now", "hours.work"),
        (RestartError("x", missing=("oslo",)), "restart", None),
        (UnusableError("malformed", "x"), "malformed", None),
    ],
)
def test_an_error_keeps_its_code_key_and_attributes_when_pickled(error, code, key):
    restored = pickle.loads(pickle.dumps(error))
    assert (type(restored), str(restored), vars(restored)) == (type(error), "x", vars(error))
    assert (restored.code, restored.key) == (code, key)
    assert restored.as_dict().items() >= {"code": code, "key": key}.items()


def test_a_custom_error_keeps_its_own_code_and_key():
    class ScannerError(FLError):
        code = 404

        @property
        def key(self):
            return "scan"

    class OfflineError(ScannerError):
        pass

    error = OfflineError("x")
    assert (error.code, error.key) == (404, "scan")


@pytest.mark.parametrize(
    "wrong", [{"code": "empty"}, {"key": "b"}, {"values": [1]}, {"values": [5]}, {"values": [20, 1.5]}], ids=str
)
def test_the_assertion_fails_for_another_code_key_or_value(wrong):
    error = ConfigError("a is 1.5, must be at least 20", code="out_of_range", key="a")
    with raises_error(ConfigError, "out_of_range", key="a", values=[1.5, 20]):
        raise error
    with pytest.raises(AssertionError), raises_error(ConfigError, **wrong):
        raise error
