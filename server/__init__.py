"""The centre of a federation: the gateway that sites connect to, the scheduler, the API and the dashboard."""

import fl  # noqa: F401  # installs the import hook for deprecated names
