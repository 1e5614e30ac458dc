"""What a site knows about itself: usage, crashes, hardware and whether it can train.

Most modules are one small file of the state directory, which one process writes and the link or a command reads;
``pending_pod`` is an example. ``probe``, ``selftest`` and ``conformance`` examine the machine.
"""
