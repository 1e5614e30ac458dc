"""How long a run waits for sites and their replies, and when it is suspended or fails instead."""
