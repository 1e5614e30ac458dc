"""A training script as a task. The script runs in a process of its own, which imports ``supplied/fedfleet_script.py``.

``task`` is the task, ``trainer`` turns requests into ``orders``, and ``process`` starts the script and exchanges the
orders with it. ``supplied/fedfleet_site`` is their other end. ``docs/design/scripts.md`` has the protocol and the
reasons.
"""
