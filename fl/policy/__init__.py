"""The site owner's ``policy.toml``: its tables, its one loader, and the checks that enforce it.

* The file: ``loader``, with ``templates`` (presets, truncation), ``upgrade`` (formats), ``loss``, ``signatures`` and
  ``reloading``. ``owner_policy`` is a task's view of the result.
* The tables: ``site_tables``, ``data``, ``analyses`` and ``privacy``. ``[secagg]`` is in ``fl.secagg.policy``, because
  the protocol checks the server's proposal itself. A table declares each key's range and closed default, and in
  ``describe`` its rows of ``fl site policy check``.
* The checks: ``site_checks`` in the link and the runner; ``request_checks`` in a task, with ``analysis_checks``,
  ``minimums`` and ``fits``; and ``app_checks`` in the mods of a Flower app.
"""
