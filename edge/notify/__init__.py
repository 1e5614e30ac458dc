"""Notifications to the site's owner, configured by ``[notify]`` in ``site.toml``.

The notifier is a process of its own that reads the state directory, so it needs neither the link nor the runner, and
neither waits for a mail server. There is no queue: ``events`` lists what currently needs attention, ``history`` has
what each destination was sent, and ``notifier`` sends the difference, as one message per kind (``wording``). A message
that is held back or fails is therefore retried for exactly as long as it is true.
"""
