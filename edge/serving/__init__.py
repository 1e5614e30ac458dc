"""Serves released models at a site: downloads, rollout, rollback and drift. The model server itself is ``fl.serving``.

Start at ``controller``, which runs in the link and drives each ``model`` through the states of ``rollout``.
``supervisor`` runs the server's process, and ``owner`` is the owner's side.
"""
