"""Progress and the interrupt button in a real Jupyter kernel, which signals its whole process group."""

import re

import pytest
from jupyter_client.manager import start_new_kernel

pytestmark = pytest.mark.extended

SETUP = """
import fl, psutil, torch
X = torch.randn(600, 6)
def task(num_workers):
    data = torch.utils.data.DataLoader(list(zip(X, (X[:, 0] > 0).long())), 16, num_workers=num_workers)
    return fl.Task.from_datasets(lambda: torch.nn.Linear(6, 2), data)
"""

CHECKS = """
result = fl.simulation.interrupted_run()
assert not psutil.Process().children(recursive=True)
assert torch.equal(result.model().weight, simulate(rounds=result.committed_rounds).model().weight)
assert "unfinished" in result._repr_html_()
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    directory = str(tmp_path_factory.mktemp("kernel"))
    with pytest.MonkeyPatch.context() as patch:
        for variable in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "TMPDIR"):
            patch.setenv(variable, directory)
        manager, client = start_new_kernel(cwd=directory)
    yield manager, client
    client.stop_channels()
    manager.shutdown_kernel(now=True)


@pytest.mark.parametrize(("mode", "loader_workers"), [("sequential", 0), ("pool", 0), ("sequential", 2)])
def test_a_notebook_shows_progress_and_is_interrupted_quietly(kernel, mode, loader_workers):
    manager, client = kernel
    shown = []
    printed = []

    def watch(message):
        content = message["content"]
        if shown and message["msg_type"] == "stream":
            printed.append(content["text"])
        if message["msg_type"] == "update_display_data":
            shown.append(content["data"]["text/plain"])
            if len(shown) == 4:
                manager.interrupt_kernel()

    overrides = {"engine.mode": mode, "engine.workers": 2}
    call = f"simulate = lambda rounds: fl.simulate(task({loader_workers}), rounds=rounds, overrides={overrides})"
    reply = client.execute_interactive(
        f"{SETUP}\n{call}\nsimulate(10000)", output_hook=watch, timeout=200, stop_on_error=False
    )["content"]
    assert re.search(r"round \d+ of 10000, .*accuracy .* left", shown[-1])
    assert reply["ename"] == "KeyboardInterrupt"
    assert len(reply["traceback"]) == 2
    assert printed == []
    reply = client.execute_interactive(CHECKS, timeout=200, stop_on_error=False)["content"]
    assert reply["status"] == "ok", reply
