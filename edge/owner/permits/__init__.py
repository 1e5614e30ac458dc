"""Repeats a request's admission until its reply has left the site, so that a withdrawal acts at once.

The runner checks a ``permit`` while the task waits and runs, and before it accepts the reply. It then writes the permit
to the ``store``, and the link checks it while the reply is in the outbox or is stored for a resumed run.
"""
