"""Webhook and e-mail notifications, configured by ``[[notify]]`` in ``server.toml``. Runs in the control plane.

``outbox`` turns audit log entries and current alerts into pending notifications in the store. ``notifier`` runs one
thread per recipient, which sends those that are due (``fl.notify``) and records the response. Rounds therefore
never wait for a mail server, and pending notifications survive a restart. Delivery is at least once: if the centre is
killed before it records a response, the notification is sent again with the same id.
"""
