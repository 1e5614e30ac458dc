"""Read models of sites and of the fleet's history.

Start at ``fleet`` for the list and one site's details, ``condition`` for a site's status text, and ``history``.
"""
