"""Site software: the link, the SuperNode and the runner, the site's keys and policy, and fleet rollouts."""

import fl  # noqa: F401  # installs the import hook for deprecated names
