"""The centre of a federation: the gateway that sites connect to, the scheduler, the API and the dashboard."""

from fl.system import user_packages

user_packages.extend_path(__name__, __path__)
