"""The centre's maintenance of the SuperLink route."""
