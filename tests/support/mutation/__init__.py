"""Mutation testing of the code behind the guarantees: ``python -m tests.support.mutation --help``."""
