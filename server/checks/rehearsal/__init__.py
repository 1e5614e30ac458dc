"""``fl run check --data``: trains a task a few times as a site would, and compares the results."""
