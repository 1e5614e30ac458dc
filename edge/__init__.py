"""Site software: the link, the SuperNode and the runner, the site's keys and policy, and fleet rollouts."""

from fl.system import user_packages

user_packages.extend_path(__name__, __path__)
