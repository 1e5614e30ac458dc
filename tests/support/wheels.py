"""Builds real wheels, and Flower apps that declare requirements."""

import base64
import hashlib
import json
import zipfile

from fl.flower.wire import bundles
from tests.support.probe_apps import HEAD, PROJECT


def build_wheel(directory, name, version="1.0", *, files=None, requires=(), tag="py3-none-any", metadata=""):
    """Write a wheel. By default it has one module, named like the distribution, with ``VERSION``."""
    module = name.replace("-", "_")
    info = f"{module}-{version}.dist-info"
    contents = dict({f"{module}.py": f"VERSION = {version!r}\n"} if files is None else files)
    requirements = "".join(f"Requires-Dist: {requirement}\n" for requirement in requires)
    contents[f"{info}/METADATA"] = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirements}{metadata}"
    contents[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: tests\nRoot-Is-Purelib: true\nTag: {tag}\n"
    record = [f"{path},sha256={_digest(text)},{len(text.encode())}\n" for path, text in contents.items()]
    contents[f"{info}/RECORD"] = "".join(record) + f"{info}/RECORD,,\n"
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{module}-{version}-{tag}.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for member, text in contents.items():
            archive.writestr(member, text)
    return path


def install(directory, name, version="1.0", **options):
    """Install a distribution in a directory, as its owner would."""
    with zipfile.ZipFile(build_wheel(directory.parent / "built", name, version, **options)) as archive:
        archive.extractall(directory)


def app_files(dependencies, client="", server=""):
    """The files of an app; ``client`` follows the imports of ``tests.support.probe_apps.HEAD``."""
    project = PROJECT.replace("[tool.flwr.app]", f"dependencies = {json.dumps(dependencies)}\n[tool.flwr.app]")
    return {"pyproject.toml": project, "probe_app.py": HEAD + client, "probe_server.py": server}


def app_requiring(dependencies, client="", server=""):
    """The bundle of such an app."""
    return bundles.pack({path: text.encode() for path, text in app_files(dependencies, client, server).items()})


def _digest(text):
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
