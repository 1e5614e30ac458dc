"""The tables of ``server.toml`` as dataclasses that validate their values on construction."""
