"""Fixtures for the tests that follow a page."""

import os

import pytest

from fl.system.network import ports
from helm.tools import NoHelmError, program
from tests.support.installed import installed
from tests.support.sessions import Session


@pytest.fixture
def session(request, tmp_path, tmp_path_factory, monkeypatch):
    """A working directory with free ports for the documented centre. Federations use the installed package."""
    gateway, control, api = (f"127.0.0.1:{ports.free_port()}" for _ in range(3))
    where = getattr(request, "param", "package" if request.node.get_closest_marker("federation") else "clone")
    programs = installed(tmp_path_factory.getbasetemp()) if where == "package" else None
    opened = Session(tmp_path, monkeypatch, {"fl.example.org:8443": gateway}, programs)
    opened.names |= {"fl.example.org:8444": control, "127.0.0.1:8444": control, "0.0.0.0:8445": api}
    yield opened
    opened.end()


@pytest.fixture
def helm(session, monkeypatch):
    try:
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{program().parent}")
    except NoHelmError as err:
        pytest.skip(str(err))
