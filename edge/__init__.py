"""Site software: the link, the SuperNode and the runner, the site's keys and policy, and fleet rollouts."""

from fl.system.deprecation import _add_lookup

_add_lookup(globals())
