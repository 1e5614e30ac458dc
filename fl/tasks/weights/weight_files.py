"""Converts pretrained weights to the float32 safetensors file that ``run.initial_model`` needs.

Only the researcher's machine calls ``converted``; the centre never unpickles anything. A file's format is recognised by
its content. The result depends on that content alone, so that a simulation and a deployed run get the same bytes.
"""

from __future__ import annotations

import json
import os
import tempfile
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.arrays import BLOCK, F32, ArrayFile, Layout, write_arrays
from fl.config.names import printable
from fl.errors import ConfigError, JournalError, StorageError
from fl.system.files.digests import file_digest
from fl.system.files.file_errors import reading
from fl.system.installation import extras
from fl.system.text import join_names
from fl.tasks.weights import integer_header, user_cache

if TYPE_CHECKING:
    from torch import Tensor

KEY = "run.initial_model"
HEADER = "fedfleet.converted"
"""Key in the header of a converted file. Its value is the conversion's warnings, as a JSON list."""

MODEL_KEYS = ("state_dict", "model_state_dict", "model_state", "model", "net", "network", "network_weights", "module")
"""The entries under which training scripts save the model, beside the optimiser's state and averaged copies."""
MAX_DEPTH = 3

_OMITTED = ("num_batches_tracked", "position_ids")
"""Integer buffers that a new model replaces. Only some versions of transformers save the constant ``position_ids``."""

_SAVE_HINT = 'save only the weights, with torch.save(model.state_dict(), "weights.pt")'


class _Ignored:
    """Replaces each class or function that ``weights_only`` does not allow, such as that of a script's arguments."""

    def __init__(self, *arguments: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        pass


def is_pickle(path: Path) -> bool:
    """Return whether a file begins like the output of ``torch.save``: as a zip archive, or as a bare pickle."""
    with reading(path, ConfigError), path.open("rb") as file:
        start = file.read(9)
    is_safetensors = start[4:] == b"\0\0\0\0{"  # the length of its header can look like either signature
    return not is_safetensors and start.startswith((b"PK\3\4", b"\x80\2", b"\x80\3", b"\x80\4", b"\x80\5"))


def is_usable(path: Path) -> bool:
    """Return whether a run can read a file without conversion."""
    try:
        ArrayFile(path).close()
    except JournalError:
        return False
    return True


def needs_conversion(path: Path) -> bool:
    """Return whether a file is a pickle, or a safetensors file with other types than float32."""
    import safetensors

    if not os.path.isfile(path) or is_usable(path):
        return False
    if is_pickle(path):
        return True
    try:
        safetensors.safe_open(path, "numpy")
    except safetensors.SafetensorError:
        return False
    return True


def converted(path: Path) -> Path:
    """Return the file itself if a run can read it, and otherwise its conversion, which is cached.

    Raises:
        ConfigError: If it holds no weights that can be converted.
        TaskError: If the conversion needs torch, which is not installed.
        StorageError: If the cache cannot be written.
    """
    if not path.is_file():
        raise _refusal(path, "is not a file", "name a safetensors file, or a state dictionary from torch.save")
    if is_usable(path):
        return path
    read = _read_checkpoint if is_pickle(path) else _read_safetensors
    target = user_cache.directory("weights") / f"{path.stem[:40]}-{file_digest(path)[:32]}.safetensors"
    user_cache.note_use(target)
    if not is_usable(target):
        extras.import_torch()
        warnings: list[str] = []
        tensors, metadata = read(path, warnings)
        weights = _exchanged(path, tensors, warnings)
        metadata |= integer_header.as_header([name for name in weights if not weights[name].is_floating_point()])
        _write(target, weights, {**metadata, HEADER: json.dumps(warnings)})
    with ArrayFile(target) as file:
        for warning in json.loads(file.metadata[HEADER]):
            console.warn(printable(f"{KEY}: {path.name} {warning}"))
    return target


def _read_safetensors(path: Path, warnings: list[str]) -> tuple[dict[str, Tensor], dict[str, str]]:
    import safetensors

    try:
        file: Any = safetensors.safe_open(path, "pt")
        with file:
            names = file.keys()
            return {name: file.get_tensor(name) for name in names}, dict(sorted((file.metadata() or {}).items()))
    except safetensors.SafetensorError as err:
        problem = "is neither a complete safetensors file nor a file of torch.save"
        raise _refusal(path, problem, "save or download it again; for a file in Git LFS, run git lfs pull") from err


def _read_checkpoint(path: Path, warnings: list[str]) -> tuple[dict[str, Tensor], dict[str, str]]:
    candidates = dict(_state_dictionaries(_unpickle(path), ()))
    if not candidates:
        raise _refusal(path, "holds no state dictionary", _SAVE_HINT)
    usual = [keys for keys in candidates if all(key in MODEL_KEYS for key in keys)]
    choices = usual or list(candidates)
    listed = join_names([".".join(keys) for keys in candidates])
    if len(choices) > 1:
        raise _refusal(path, f"holds several state dictionaries ({listed})", _SAVE_HINT)
    if len(candidates) > 1:
        warnings.append(f"holds several state dictionaries ({listed}); the run uses {'.'.join(choices[0])}")
    elif not usual:  # it may be an averaged copy beside a pickled model
        warnings.append(f"has its only state dictionary under {listed}, which the run uses")
    return _without_wrappers(candidates[choices[0]]), {}


def _unpickle(path: Path) -> object:
    import torch

    try:
        is_archive = zipfile.is_zipfile(path)  # the format since torch 1.6
        names = torch.serialization.get_unsafe_globals_in_checkpoint(path) if is_archive else []
        with torch.serialization.safe_globals([(_Ignored, name) for name in names]):
            return torch.load(path, map_location="cpu", weights_only=True, mmap=is_archive)
    except Exception as err:  # a damaged file causes errors of many classes
        problem = "is damaged, or holds objects that torch.load refuses with weights_only=True"
        raise _refusal(path, problem, _SAVE_HINT) from err


def _state_dictionaries(value: object, keys: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], dict[str, Tensor]]]:
    """Yield each dictionary of named tensors, with the keys that lead to it. An optimiser's keys are numbers."""
    import torch

    if not isinstance(value, Mapping) or len(keys) > MAX_DEPTH:
        return
    entries = {key: item for key, item in value.items() if isinstance(key, str)}
    tensors = {key: item for key, item in entries.items() if torch.is_tensor(item)}
    has_weights = any(tensor.is_floating_point() or tensor.is_complex() for tensor in tensors.values())
    if has_weights and all(key in tensors or key.endswith("_extra_state") for key in entries):
        yield keys, tensors
        return
    for key, item in entries.items():
        yield from _state_dictionaries(item, (*keys, key))


def _without_wrappers(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Remove the prefixes that ``torch.compile``, ``DataParallel`` and ``DistributedDataParallel`` add to all names."""
    for prefix in ("_orig_mod.", "module.", "_orig_mod."):
        if all(name.startswith(prefix) for name in tensors):
            tensors = {name.removeprefix(prefix): tensor for name, tensor in tensors.items()}
    return tensors


def _exchanged(path: Path, tensors: Mapping[str, Tensor], warnings: list[str]) -> dict[str, Tensor]:
    """Select the tensors that a run exchanges; see ``fl.tasks.trainer.parameters``."""
    import torch

    for name, tensor in tensors.items():
        if tensor.is_complex() or tensor.is_quantized or tensor.is_meta or tensor.layout != torch.strided:
            problem = f"has the tensor {name}, which is complex, quantised, sparse or without data"
            raise _refusal(path, problem, "save the model with dense floating-point weights")
    weights = {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point()}
    if not weights:
        raise _refusal(path, "has no floating-point tensors", _SAVE_HINT)
    integers = {name: it for name, it in tensors.items() if name not in weights and not name.endswith(_OMITTED)}
    large = [name for name, tensor in integers.items() if (tensor.double().abs() > integer_header.MAX_EXACT).any()]
    if large:
        warnings.append(f"has integers above 2**24 ({join_names(large)}); sites use those of a new model")
    return weights | {name: tensor for name, tensor in integers.items() if name not in large}


def _write(target: Path, weights: Mapping[str, Tensor], metadata: Mapping[str, str]) -> None:
    def blocks() -> Iterator[F32]:
        for tensor in weights.values():
            flat = tensor.detach().reshape(-1)
            for start in range(0, len(flat), BLOCK):
                block = flat[start : start + BLOCK]
                yield block.float().contiguous().numpy()

    layout = Layout(tuple((name, tuple(tensor.shape)) for name, tensor in weights.items()))
    try:
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # A directory of its own, because the processes of a sweep may convert the same file.
        with tempfile.TemporaryDirectory(dir=target.parent) as directory:
            written = Path(directory, target.name)
            write_arrays(written, layout, blocks(), metadata=metadata)
            written.replace(target)
    except OSError as err:
        raise StorageError(
            f"cannot write the converted {KEY} to {target.parent}: {err.strerror}",
            hint="set FEDFLEET_CACHE to a writable directory",
        ) from err


def _refusal(path: Path, problem: str, hint: str) -> ConfigError:
    return ConfigError(printable(f"{KEY}: {path} {problem}"), hint=hint, code="invalid_value", key=KEY)
