"""The centre's use of Flower's SuperLink: its certificates and leases, packaging apps, and submitting runs."""
