"""Kubeflow Pipelines components that train, promote and release a federated model with the ``fl`` command.

Kubeflow runs each function's source on its own, so imports are inside the functions. ``access_dir`` has the files
``token`` and, unless the centre's certificate is from a public CA, ``ca.crt``.
"""

import os

from kfp import dsl

IMAGE = os.environ.get("FEDFLEET_IMAGE", "localhost/fl-kubeflow:0.6.0")
"""An image with ``fl``, torch and kfp; see ``Containerfile``."""


def private_copy(source: str, directory: str) -> str:
    """Copy a secret to a file with mode 0600. ``fl`` refuses the wider mode of a Secret volume."""
    import shutil
    import tempfile

    with open(source, "rb") as secret, tempfile.NamedTemporaryFile(dir=directory, delete=False) as copy:
        shutil.copyfileobj(secret, copy)
    return copy.name


def write_files(files: dict, directory: str) -> None:
    """Write texts into a directory, by their relative paths."""
    from pathlib import Path

    root = Path(directory).resolve()
    for name, text in files.items():
        path = (root / name).resolve()
        if root not in path.parents or not isinstance(text, str):
            raise SystemExit(f"code[{name!r}] must be a file's text, under a relative path such as my_task.py")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def fl(arguments: list, server: str, access_dir: str, project: str) -> dict:
    """Run an ``fl`` command against a centre, and return its JSON output. A failed gate is not an error."""
    import json
    import os
    import subprocess
    import tempfile

    with tempfile.TemporaryDirectory() as directory:
        options = ["--json", "--server", server, "--token-file", private_copy(f"{access_dir}/token", directory)]
        if os.path.exists(f"{access_dir}/ca.crt"):
            options += ["--ca", f"{access_dir}/ca.crt"]
        if project:
            options += ["--project", project]
        done = subprocess.run(["fl", *arguments, *options], stdout=subprocess.PIPE, text=True, check=False)
    result, _ = json.JSONDecoder().raw_decode(done.stdout or "{}")  # an error follows the summary of a failed run
    if done.returncode and result.get("promoted") is not False:
        raise SystemExit(f"fl {' '.join(arguments[:2])} exited with status {done.returncode}: {done.stdout}")
    return result


component = dsl.component(base_image=IMAGE, install_kfp_package=False, additional_funcs=[private_copy, write_files, fl])


@component
def train(
    run_file: str,
    idempotency_key: str,
    server: str,
    access_dir: str,
    project: str = "",
    code: dict = {},  # noqa: B006  # kfp stores the default in the component's specification
) -> int:
    """Train with the text of a run file, and return the model's number. A retry with the same key follows the run.

    ``code`` has the text of each file of a custom task, by its path relative to the run file.
    """
    import tempfile

    if "{{" in idempotency_key:  # every execution would get the first one's run
        raise SystemExit(f"the placeholder in the idempotency key {idempotency_key} was not replaced")
    with tempfile.TemporaryDirectory() as directory:
        write_files({**code, "run.toml": run_file}, directory)
        arguments = ["run", "start", f"{directory}/run.toml", "--idempotency-key", idempotency_key]
        run = fl(arguments, server, access_dir, project)
    if run["model"] is None:
        raise SystemExit(f"run {run['run']} registered no model")
    return run["model"]


@component
def promote(model: int, alias: str, gate_file: str, server: str, access_dir: str, project: str = "") -> bool:
    """Point an alias at a model if it passes the gate in the text ``gate_file``, and return whether it did."""
    import tempfile

    with tempfile.NamedTemporaryFile("w", suffix=".toml", encoding="utf-8") as file:
        file.write(gate_file)
        file.flush()
        result = fl(["model", "promote", str(model), alias, "--gate", file.name], server, access_dir, project)
    for check in result["checks"]:
        print("{where}.{metric} is {words}, must be {wanted}".format(**check))
    return result["promoted"]


@component
def release(
    model: int,
    alias: str,
    key_file: str,
    server: str,
    access_dir: str,
    project: str = "",
    code: dict = {},  # noqa: B006
) -> int:
    """Sign a promoted model and roll it out to the sites, and return the release's number. ``code`` is as in train."""
    import tempfile

    with tempfile.TemporaryDirectory() as directory:
        # With --file, the release is refused if the alias has moved to another model since the promotion.
        export = f"{directory}/model.onnx"
        write_files(code, f"{directory}/code")
        options = ["--code", f"{directory}/code"] if code else []
        fl(["model", "export", str(model), export, *options], server, access_dir, project)
        arguments = ["model", "release", alias, "--file", export, "--key", private_copy(key_file, directory)]
        return fl(arguments, server, access_dir, project)["number"]
