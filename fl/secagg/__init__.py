"""Secure aggregation (``fl-secagg/v1``): even a malicious server learns only the sum of the sites' updates.

This is the double masking of Bonawitz et al. (CCS 2017) in its variant against malicious servers. Above 256 sites it
uses the sparse mask graph of Bell et al. (CCS 2020). Site identities come from a roster whose signing key the server
does not hold. ``docs/secagg`` has the threat model, the limitations, and a walkthrough of one round.

The two state machines, ``aggregator.AggregatorSession`` and ``site.SiteSession``, use no I/O, clock or global
randomness. ``driver`` has the loop around each, and ``storage`` is the only module that accesses files. This file
imports none of the modules, so that code that only needs their types does not import ``cryptography``.

Terms
-----
* ``P``: the number of model parameters. The suffix ``_P`` marks an array of that length.
* Trailer: the elements of a masked vector after the parameters: the site's weight, a 1 that sums to the number of
  sites, and constant check values that show whether the masks cancelled (``profiles``).
* Side vector: a second, short masked vector with the site's example count and metrics (``sidevector``).
* Survivors: the sites whose masked vectors are in the sum.
* Receipt: a signed record of which sites agreed to which sum, which can be verified offline (``receipt``).
* Ledger: a site's durable record of its attempts, which ensures that it reveals shares at most once per round
  (``ledger``). It is separate from the privacy ledger.

How a round engine drives it
----------------------------
One attempt at a round has five stages, each with one message to every site and one reply:

=========  ================================  =======================================  ============================
stage      server to site                    site to server                           the engine adds
=========  ================================  =======================================  ============================
advertise  configuration, roster             two public keys, a commitment            nothing
share      all advertisements                encrypted shares (146 bytes per site)    nothing
mask       headers and shares for this site  digest, side vector; **the vector**      the model and the job
agree      the survivors' names              one signature                            nothing
unmask     the survivors' signatures         33 bytes per site                        nothing
=========  ================================  =======================================  ============================

All payloads are opaque bytes: one ``bytes`` field of a record. Arrays are only sent in ``mask``. The server sends the
model, as in any round. Each site returns, instead of its update, one uint32 vector (uint16 with ``packed16``) of shape
``(P + trailer,)``, whole or in arbitrary chunks. Example counts and metrics are in the masked side vector, not in the
engine's reply. Sites only train in ``mask``, so that stage has the round's deadline; the others take seconds.

At the server, call ``next_requests``, ``receive`` and ``close_stage``, or let ``driver.drive`` do so::

    config = RoundConfig(run_id=..., round=3, attempt=1, roster=roster_hash(roster).hex(), n_max=len(cohort), ...)
    session = AggregatorSession(config, roster, authority=..., identity=..., sites=cohort, model=digest)
    result = drive(session, exchange, checkpoint)    # exchange(stage, {site: payload}) yields (site, payload, vector)
    result.mean_P, result.side.metrics, result.side.num_examples, result.survivors, result.receipt

Call ``close_stage`` as soon as ``waiting`` is empty, or at a deadline once ``needed`` replies are in. If it raises
``TooFewSurvivorsError`` or ``RestartError`` (exclude ``err.missing``), start another attempt with a higher
``RoundConfig.attempt``. ``faults`` records why each site was excluded, including policy refusals. In a new attempt,
sites mask their updates with new keys. ``mean_P`` is already the weighted mean, so averaging is the only
possible aggregation rule; server optimisers (momentum, Adam) apply to it as usual.

A server crash loses no round if ``dump()`` and ``sum_vector`` are stored before the last two stages, as
``fl.aggregation.secure_store`` does; ``replay`` restores a session from them. Otherwise a round whose ``unmask``
messages were sent cannot be repeated, because no site reveals shares twice; continue with the next round.

At a site, call ``driver.answer`` once per message, possibly in a new process. It takes and returns the encrypted
(``sealed``) state, which Flower's ``Context.state`` holds. The state's key comes from a long-lived process, and the
ledger is on the site's disk. The model is checked before ``LocalModel.train`` is called. A failed check becomes a
signed refusal.
"""
