"""The control plane's API: REST under ``/api/v1``, server-sent events, ``/metrics``. See ``docs/reference/api.md``.

``app`` creates the FastAPI application; ``server.web`` adds the dashboard to it and shares its authentication.
"""
