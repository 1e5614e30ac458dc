"""The model directory, which a site's link writes and its model servers read.

::

    NAME/state.json      which versions to serve, with their digests
    NAME/V/model.onnx    version V

The writer puts a version's file in place before ``state.json`` names it, and deletes it only afterwards.
"""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

from fl.config import load, names
from fl.errors import ConfigError
from fl.system.files import write_atomic

STATE_FILE = "state.json"
MODEL_FILE = "model.onnx"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Version:
    """One version of a model.

    Attributes:
        number: The release number.
        digest: The SHA-256 of its file, in hexadecimal.
    """

    number: int
    digest: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """The versions of one model that servers load.

    Attributes:
        active: The version that answers requests.
        shadow: A candidate. Servers load and self-test it, and score copies of requests with it.
        previous: The version that is retained for a rollback. It answers if ``active`` cannot be loaded.
    """

    active: Version | None = None
    shadow: Version | None = None
    previous: Version | None = None

    @property
    def versions(self) -> tuple[Version, ...]:
        """The versions that are set, without repetition."""
        return tuple(dict.fromkeys(version for version in (self.active, self.shadow, self.previous) if version))


def model_path(root: Path, name: str, number: int) -> Path:
    """Return the path of a version's ONNX file."""
    return root / names.MODEL.check(name) / str(number) / MODEL_FILE


def model_names(root: Path) -> list[str]:
    """Return the sorted names of the models that have a state; none if the directory does not exist yet.

    Raises:
        ConfigError: If the directory cannot be read.
    """
    try:
        found = [path for path in root.iterdir() if names.MODEL.pattern.fullmatch(path.name)]
        return sorted(path.name for path in found if (path / STATE_FILE).exists())
    except FileNotFoundError:
        return []
    except OSError as err:
        raise ConfigError(f"cannot read the model directory {root}: {err.strerror}") from err


def read_state(root: Path, name: str) -> State:
    """Read a model's state; it is empty if there is no file.

    Raises:
        ConfigError: If the file is unreadable or damaged.
    """
    path = root / names.MODEL.check(name) / STATE_FILE
    try:
        found = json.loads(path.read_bytes())
        # Unknown keys are ignored, because the link and the servers are upgraded separately.
        roles = (field.name for field in dataclasses.fields(State))
        return load(State, {role: found[role] for role in roles if found.get(role) is not None})
    except FileNotFoundError:
        return State()
    except OSError as err:
        raise ConfigError(f"cannot read {path}: {err.strerror}") from err
    except (ValueError, AttributeError, ConfigError) as err:
        raise ConfigError(f"{path} is damaged") from err


def write_state(root: Path, name: str, state: State) -> None:
    """Replace a model's state atomically and durably. The directory ``root/name`` must exist.

    Raises:
        StorageError: If the disk is full or not writable; the old state is then unchanged.
    """
    write_atomic(root / names.MODEL.check(name) / STATE_FILE, json.dumps(dataclasses.asdict(state)) + "\n")
