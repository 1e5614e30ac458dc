"""The centre of a federation: the gateway that sites connect to, the scheduler, the API and the dashboard.

Start at ``processes``, which runs ``gateway`` and ``control_plane``. ``api`` and ``web`` read the ``store`` through
``views``, and change it through ``actions``. ``scheduler`` then drives the runs. ``home`` lists the state directory.
"""

from fl.system import user_packages

user_packages.extend_path(__name__, __path__)
