"""The shared connection options."""

from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from server.commands.options import Centre, administers, connected


@pytest.mark.parametrize("decorate", [connected, administers])
def test_the_connection_options_arrive_as_one_parameter(decorate):
    calls = []
    app = typer.Typer()

    @app.command()
    @decorate
    def command(name: str, centre: Centre = Centre()) -> None:
        calls.append((name, centre))

    CliRunner().invoke(app, "a --server url --ca ca --proxy proxy", catch_exceptions=False)
    assert calls == [("a", Centre(server="url", ca=Path("ca"), proxy="proxy"))]
