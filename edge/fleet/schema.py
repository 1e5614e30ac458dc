"""Generate the fleet file's JSON Schema, for editors, from the dataclasses that parse it.

``python -m edge.fleet.schema`` writes ``fleet.schema.json``. A test fails if that file is out of date.
"""

import json
from pathlib import Path
from typing import Any

from edge.fleet.config import Fleet
from edge.fleet.config.site_config import Site
from fl.config.json_schema import DIALECT, table_schema
from fl.system.files import write_atomic

FILE = Path(__file__).parent / "fleet.schema.json"


def schema() -> dict[str, Any]:
    """The schema."""
    top = table_schema(Fleet)
    top["properties"]["defaults"] = {
        **table_schema(Site, {"id": None, "host": None}),
        "description": "Settings for every site that does not override them.",
    }
    return {"$schema": DIALECT, "title": "fedfleet's fleet file", **top}


def text() -> str:
    """The schema's text."""
    return json.dumps(schema(), indent=2, ensure_ascii=False) + "\n"


if __name__ == "__main__":
    write_atomic(FILE, text())
