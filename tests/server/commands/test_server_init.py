"""``fl server init`` reports an address whose port the gateway does not listen on."""

import pytest

from fl import cli


@pytest.mark.parametrize(
    ("options", "is_reported"),
    [
        ("--address fl.example.org:38443", True),
        ("--address fl.example.org:8443", False),
        ("--address fl.example.org:443 --listen [::]:8443", False),
    ],
)
def test_a_port_that_needs_forwarding_is_reported_unless_listen_was_given(tmp_path, capsys, options, is_reported):
    assert cli.run(["server", "init", *options.split(), "--roster-key-here", "--home", str(tmp_path / "home")]) == 0
    printed = " ".join(capsys.readouterr().err.split())
    assert ("warning:" in printed) == is_reported
    assert ("listens on [::]:8443" in printed and 'gateway.listen = ["[::]:38443"]' in printed) == is_reported
