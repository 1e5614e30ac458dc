"""Site software: the link, the SuperNode and the runner, the site's keys and policy, and fleet rollouts."""

from fl.system import _user_packages
from fl.system.deprecation import _add_lookup

_add_lookup(globals())
_user_packages.extend_path(__name__, __path__)
