"""Fleet management: turn bare hosts into training sites over SSH, with pyinfra.

``facts``, ``operations`` and ``deploys`` are plain pyinfra and work with ``pyinfra inventory.py deploy.py``.
``fl fleet`` adds the fleet file (``config``), each site's desired state (``desired_state``), the rollout in waves
(``rollout``), and the process that holds the SSH connections (``worker``). Only that process imports pyinfra.
"""
