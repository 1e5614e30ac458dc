"""The demo's last step. ``tests/e2e/test_federation.py`` runs it with the extra installed."""

import sys

from server.commands import demo_run


def test_without_the_extra_the_demo_says_how_to_install_it(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "onnxscript", None)
    assert demo_run.export_and_predict(tmp_path) is None
    command = capsys.readouterr().err.partition("pip install ")[2].split()
    assert {"onnxscript", "onnxruntime"} <= {*command}
    assert not any(package.startswith("fedfleet") for package in command)
