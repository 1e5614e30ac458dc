"""The control plane's API: REST under ``/api/v1``, server-sent events, ``/metrics``. See ``docs/reference/api.md``.

Start at ``app``, which creates the FastAPI application. The endpoints are in ``routes``, and the rest is what they
share, and the metrics. ``server.web`` adds the dashboard to the application and shares its authentication.
"""
