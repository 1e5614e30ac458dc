"""Small Flower apps that a test writes as text."""

from fl.flower.wire import bundles

PROJECT = """\
[project]
name = "probe"
version = "1.0.0"
[tool.flwr.app]
publisher = "tests"
[tool.flwr.app.components]
serverapp = "probe_server:app"
clientapp = "probe_app:app"
[tool.flwr.app.config]
offset = 0
"""
HEAD = """\
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
app = ClientApp()
def reply(message, **values):
    return Message(RecordDict({"answer": ConfigRecord(values)}), reply_to=message)
"""


def app_of(body, **files):
    """The bundle of an app whose module has this text, after some imports; and more files of it."""
    more = {f"{name}.py": text.encode() for name, text in files.items()}
    return bundles.pack(
        {"pyproject.toml": PROJECT.encode(), "probe_app.py": (HEAD + body).encode(), "probe_server.py": b"", **more}
    )
