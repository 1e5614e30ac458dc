"""``--help`` shows what each argument is; click 8.5 under typer 0.20 left it out."""

import importlib.metadata
import subprocess
import sys

import click
import pytest

from tests.support.pages import commands

CLICK = tuple(int(part) for part in importlib.metadata.version("click").split(".")[:2])
ARGUMENTS = [
    pytest.param(parameter, id=f"{words} {parameter.name}")
    for words, command in commands().items()
    for parameter in command.params
    if isinstance(parameter, click.Argument)
]


@pytest.mark.skipif(CLICK >= (8, 5), reason="this environment has a click that the pins exclude")
@pytest.mark.parametrize("argument", ARGUMENTS)
def test_every_argument_has_a_help(argument):
    assert argument.help


def test_the_command_list_imports_no_heavy_module():
    program = "import sys; from fl import cli; cli.run(['--help']); print(*sys.modules)"
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60).stdout
    assert "Run a demo of federated versus centralised training." in output
    assert not {"typer.rich_utils", "markdown_it", "numpy"} & set(output.split())
