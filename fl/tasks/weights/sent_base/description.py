"""What an owner reviews of a sent base, and the rules for its files."""

from __future__ import annotations

import dataclasses
import fnmatch
import json
import re
from collections.abc import Collection, Iterator
from typing import Any

from fl.config import load
from fl.errors import ConfigError
from fl.tasks import hub

MAX_FILES = 1000
MAX_DESCRIPTION_CHARS = 256 << 10
MAX_SETTINGS_BYTES = 16 << 20

TEMPLATE = "chat_template.jinja"
INDEX = "model.safetensors.index.json"
SETTINGS = (TEMPLATE, INDEX, "config.json", "tokenizer_config.json", "special_tokens_map.json")
"""The files that can hold a chat template or name another file."""

_NAME = re.compile(r"[\w.-]{1,100}", re.ASCII)
_REDIRECTS = ("transformers_weights", "configuration_files", "fast_tokenizer_files", "init_inputs", "vocab", "merges")
"""Keys with which transformers 5.17 reads other files than the usual ones, besides those that end with ``_file``."""
_UNUSED_PATHS = ("special_tokens_map_file", "tokenizer_file")
"""Many published ``tokenizer_config.json`` have these keys, and transformers 5.17 ignores their values."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """One file of a base."""

    size_bytes: int
    sha256: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """An archive's contents. In a request it is a claim, which the site verifies before a task reads the files."""

    digest: str
    files: dict[str, File]
    templates: dict[str, str]
    """The chat templates, by the file that holds them."""

    def __post_init__(self) -> None:
        check_names(self.files)
        if not all(0 <= file.size_bytes < 1 << 60 for file in self.files.values()):
            raise invalid("has a file with an invalid size")
        if len(self.encode()) > MAX_DESCRIPTION_CHARS:
            raise invalid(f"has chat templates of more than {MAX_DESCRIPTION_CHARS >> 10} KiB", "shorten them")

    @property
    def size_bytes(self) -> int:
        """The total size of the files."""
        return sum(file.size_bytes for file in self.files.values())

    def encode(self) -> str:
        """Serialise the description as JSON."""
        return json.dumps(dataclasses.asdict(self), sort_keys=True)

    @classmethod
    def decode(cls, text: str) -> Description:
        """Parse an untrusted description; raises ``ConfigError`` if it is invalid."""
        fields = _json_object("description", text[: MAX_DESCRIPTION_CHARS + 1])
        try:
            return cls(
                digest=str(fields["digest"]),
                files={name: load(File, file) for name, file in fields["files"].items()},
                templates={name: str(template) for name, template in fields["templates"].items()},
            )
        except (KeyError, TypeError, AttributeError, ValueError, RecursionError):
            raise invalid("has an invalid description") from None


def invalid(fault: str, hint: str = "submit the run again, with run.send_base = true") -> ConfigError:
    """Return the error for a base. It may leave a site, because the centre has the base too."""
    return ConfigError(f"task.base {fault}", hint=hint, key="task.base", public=True)


def is_allowed(name: str) -> bool:
    """Return whether a base may have a file of this name."""
    return bool(_NAME.fullmatch(name)) and any(fnmatch.fnmatchcase(name, pattern) for pattern in hub.FILES)


def check_names(names: Collection[str]) -> None:
    """Raise ``ConfigError`` unless all names are allowed, and one is a file of weights."""
    if len(names) > MAX_FILES:
        raise invalid(f"has more than {MAX_FILES:,} files", "save the model in larger shards")
    for name in names:
        if not is_allowed(name):
            raise invalid(f"has the file {name[:100]!r}, which is not weights, a configuration or a tokenizer")
    if not any(name.endswith(".safetensors") for name in names):
        raise invalid("has no model*.safetensors", "save the weights with save_pretrained or safetensors' save_file")


def check_settings(name: str, content: bytes, names: Collection[str]) -> str:
    """Check one of the ``SETTINGS``, and return its chat template, if any.

    Raises:
        ConfigError: If the file is invalid, or would make transformers read something outside the base.
    """
    if name == TEMPLATE:
        return content.decode(errors="backslashreplace")
    settings = _json_object(name, content)
    if name == INDEX:
        shards = settings.get("weight_map")
        for shard in map(str, shards.values()) if isinstance(shards, dict) else ():
            if shard not in names or not shard.endswith(".safetensors"):
                raise invalid(f"lacks the weights {shard[:100]!r}, which {INDEX} names", "copy the model again")
        return ""
    for key in _outside_keys(name, settings):
        raise invalid(f"has {key[:100]!r} in {name}, which refers to something outside the base", "remove that key")
    template = settings.get("chat_template") or ""
    return template if isinstance(template, str) else json.dumps(template, indent=2)


def _outside_keys(name: str, settings: dict[str, Any]) -> Iterator[str]:
    for key, value in settings.items():
        is_unused = name == "tokenizer_config.json" and key in _UNUSED_PATHS
        is_path = (key in _REDIRECTS or key.endswith("_file")) and isinstance(value, str | list)
        if is_path and value and not is_unused:
            yield key
    tables = [settings]
    for table in tables:
        tables += [value for value in table.values() if isinstance(value, dict)]
        for key, value in table.items():
            if "_implementation" in key and "/" in str(value):  # a kernel on the Hub, which is code
                yield key


def _json_object(name: str, content: bytes | str) -> dict[str, Any]:
    try:
        parsed = json.loads(content)
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, dict):
        raise invalid(f"has an invalid {name}: it is not a JSON object", "copy the model again")
    return parsed
