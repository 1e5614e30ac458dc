"""Downloads the Hugging Face models that a run file names, for commands that train on the user's own computer.

Simulations, local checks and ``fl up`` replace a name such as ``org/model`` or ``org/model@revision`` by the folder of
one commit before the run starts. Tasks only ever load folders, so a deployed site or centre downloads nothing.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

from fl import console
from fl.data.access import is_inside
from fl.errors import TaskError
from fl.system.files import write_atomic
from fl.system.installation.extras import require
from fl.system.text import one_line
from fl.tasks import registry
from fl.tasks.interface.site import Site
from fl.tasks.weights import sent_base

FILES = (
    "model*.safetensors",
    "model.safetensors.index.json",
    "config.json",
    "generation_config.json",
    "preprocessor_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "tokenizer.model",
    "spiece.model",
    "sentencepiece.bpe.model",
)
"""The top-level files that are downloaded, or sent to sites. None is Python code or a pickle."""

TIMEOUT_S = 30
"""The time limit for looking up a model."""

_NAME = re.compile(r"(\w[\w.-]{0,95}/\w[\w.-]{0,95})(?:@(\w[\w./-]{0,95}))?", re.ASCII)
_SNAPSHOT = re.compile(r"/models--([\w.-]+?)--([\w.-]+)/snapshots/([0-9a-f]{40})$", re.ASCII)


def model_names(table: Mapping[str, Any], directory: Path) -> dict[str, str]:
    """Return the options of a ``[task]`` table that name a model on the Hub instead of a folder.

    Only the options in the task's ``HUB_OPTIONS`` count. ``a/b`` is a path if ``a`` exists in ``directory``, so that a
    misspelt folder is never looked up on the Hub.
    """
    names = {
        key: str(value)
        for key, value in table.items()
        if isinstance(value, str | Path)
        and _NAME.fullmatch(str(value))
        and not (directory / str(value).partition("/")[0]).exists()
    }
    if not names:
        return {}
    options = {key: value for key, value in table.items() if key != "name"}
    task = registry.create(table["name"], options, search_path=directory)
    return {key: name for key, name in names.items() if key in getattr(task, "HUB_OPTIONS", ())}


def with_downloaded_models(table: Mapping[str, Any], directory: Path) -> dict[str, Any]:
    """Return a ``[task]`` table in which each Hub name is replaced by the folder of the downloaded model.

    Args:
        table: The table, with its ``name``.
        directory: The run file's directory.

    Raises:
        TaskError: If a model cannot be downloaded.
    """
    return {**table, **{key: str(download(name)) for key, name in model_names(table, directory).items()}}


def warn_of_names(table: Mapping[str, Any], directory: Path) -> None:
    """Warn that deployed sites read a Hub name as a path. A custom task is not imported to find out."""
    for key, name in model_names(table, directory).items() if table["name"] in registry.BUILT_IN else ():
        console.warn(
            f"task.{key} is {name}, but deployed sites never download a model; at each site, run "
            f"{download_command(name, Path('DIR'))}, and set task.{key} to DIR; or set run.send_base = true"
        )


def download(name: str) -> Path:
    """Return the folder of ``org/model`` or ``org/model@revision`` in Hugging Face's cache.

    The first complete download pins the name to its commit. Later calls return that folder without using the network.

    Raises:
        TaskError: If the Hub has no such model or cannot be reached, or the model has no safetensors weights.
    """
    require("huggingface_hub", extra="text")
    from huggingface_hub import constants

    # The cache's own refs move when another program updates the model, and do not show that a download was complete.
    pin = Path(constants.HF_HUB_CACHE, ".fedfleet", quote(name, safe=""))
    try:
        pinned = json.loads(pin.read_bytes())
        commit, folder = str(pinned["commit"]), Path(pinned["folder"])
        if all((folder / file).is_file() for file in pinned["files"]):
            return folder
    except (OSError, ValueError, KeyError, TypeError):
        commit = ""
    repository, _, revision = name.partition("@")
    try:
        commit, files = _list_files(repository, commit or revision or None)
        console.say(f"downloading {repository} at revision {commit}")
        folder = _fetch(repository, commit, files)
        pin.parent.mkdir(exist_ok=True)
        write_atomic(pin, json.dumps({"commit": commit, "folder": str(folder), "files": files}))
    except TaskError:
        raise
    except Exception as err:  # huggingface_hub raises its own classes, and those of its HTTP client
        # If the commit is known, files are known to be missing.
        if not commit and (cached := _cached(repository, revision or None)):
            return cached
        reason = one_line(str(err), 200) or type(err).__name__
        raise TaskError(
            f"{name} is not a folder, and cannot be downloaded from the Hugging Face Hub: {reason}",
            hint=f"check the name, or run {download_command(name, Path('DIR'))} elsewhere and name a copy of DIR",
        ) from err
    return folder


def download_command(name: str, folder: Path) -> str:
    """Return the shell command that downloads a model into a folder."""
    repository, _, revision = name.partition("@")
    pinned = ["--revision", revision] if revision else []
    return shlex.join(["hf", "download", repository, *pinned, "--local-dir", str(folder)])


def name_of(folder: Path) -> str | None:
    """Return ``org/model@commit`` for a folder of Hugging Face's cache, otherwise ``None``."""
    found = _SNAPSHOT.search(folder.as_posix())
    return f"{found[1]}/{found[2]}@{found[3]}" if found else None


def check_declared(base: Path, site: Site, *, is_uploaded: bool = False) -> None:
    """Refuse a base model outside the directories that a confined site's owner has declared.

    ``data.paths = "any"`` restricts only a base whose weights leave the site.
    """
    if sent_base.is_admitted(base):
        return
    roots = [*map(Path, site.access.model_dirs), *filter(None, [site.data_dir])]
    is_confined = site.access.is_confined and (site.access.confines_bases or is_uploaded)
    if is_confined and not any(is_inside(root, base) for root in roots):
        raise TaskError(
            f"task.base is {base}, which is not in a directory that the site's owner has declared",
            hint="ask the owner to add its directory to data.model_dirs in the site's policy",
            public=True,
        )


@contextlib.contextmanager
def reading(folder: Path) -> Iterator[None]:
    """Silence the progress bars and logs of transformers, and turn any loading error into a one-line ``TaskError``."""
    import transformers

    for pattern in ("config.json", "*.safetensors"):
        if not any(folder.glob(pattern)):
            command = download_command(name_of(folder) or "NAME", folder)
            raise TaskError(
                f"task.base: {folder} has no {pattern}" if folder.is_dir() else f"task.base: no folder {folder}",
                hint=f"sites never download a model; put it there with {command}",
                public=True,
            )
    logs = transformers.logging
    verbosity, had_bars = logs.get_verbosity(), logs.is_progress_bar_enabled()
    logs.set_verbosity_error()
    logs.disable_progress_bar()
    try:
        yield
    except (MemoryError, TaskError):
        raise
    except Exception as err:  # safetensors and tokenizers raise classes of their own, and plain ones
        what = f"task.base: cannot read the model in {folder}"
        raise TaskError(f"{what}: {' '.join(str(err).split())[:300]}", public=what) from err
    finally:
        logs.set_verbosity(verbosity)
        if had_bars:
            logs.enable_progress_bar()


def _list_files(repository: str, revision: str | None) -> tuple[str, list[str]]:
    """Return the commit of a revision, and those of its files that match ``FILES``."""
    from huggingface_hub import HfApi

    info = HfApi().model_info(repository, revision=revision, timeout=TIMEOUT_S)
    listed = [file.rfilename for file in info.siblings or () if "/" not in file.rfilename]
    files = [file for file in listed if any(fnmatch.fnmatchcase(file, pattern) for pattern in FILES)]
    if not any(file.endswith(".safetensors") for file in files):
        raise TaskError(
            f"{repository} has no safetensors weights, and other formats can run code when they are loaded",
            hint="use another model, or convert this one and name its folder",
        )
    return str(info.sha), files


def _cached(repository: str, revision: str | None) -> Path | None:
    """Return the folder that another program has downloaded, for computers without access to the Hub."""
    from huggingface_hub import snapshot_download

    try:
        folder = Path(snapshot_download(repository, revision=revision, local_files_only=True))
    except (OSError, ValueError):
        return None
    return folder if (folder / "config.json").is_file() and any(folder.glob("*.safetensors")) else None


def _fetch(repository: str, commit: str, files: list[str]) -> Path:
    from huggingface_hub import hf_hub_download

    (folder,) = {Path(hf_hub_download(repository, file, revision=commit)).parent for file in files}
    return folder
