"""Benchmarks. This must be a regular package, or the ``benchmarks`` package that Opacus installs would shadow it."""
