"""Differential privacy (fl-dp/v1): zCDP accounting, discrete Gaussian noise, and each site's privacy ledger.

* ``section``, ``terms``: the run file's table, and the parameters sent to sites.
* ``plan``, ``audit``: the noise level of a run, and the empirical audit with canaries.
* ``cost``: conversion between (ε, δ) and ρ, which composes by addition.
* ``quantisation``: the integer scale on which contributions are summed and noised.
* ``noise``: stochastic rounding and the discrete Gaussian sampler.
* ``ledger``: the site's durable record of spent privacy budget.

This package is independent of protocols, tasks and runs. Callers pass in the randomness. Deployed sites use a cipher's
keystream, so that nobody can predict the noise and subtract it.
"""
