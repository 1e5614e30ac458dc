"""A Flower app that uses the legacy API and does not depend on fedfleet."""
