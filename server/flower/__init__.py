"""The centre's use of Flower's SuperLink: packaging Flower apps and submitting runs through the Control API."""
