"""Differential privacy, fl-dp/v1: what an answer costs, the noise that it gets, and the site's book of what was paid.

* ``section``, ``terms``, ``policy``: what a run file asks for, what sites are told, and what their owners allow.
* ``plan``, ``audit``: what the noise will cost, and what canaries show of it.
* ``cost``: between ε, which people say, and ρ, which adds up.
* ``grid``: the integers on which records are summed and noised.
* ``noise``: rounding, and the discrete Gaussian.
* ``ledger``: what a site has paid, kept by the site.

Nothing here knows a protocol, a task or a run. Randomness comes as an argument: a cipher's keystream at a site, so that
nobody can guess the noise and take it away again.
"""
