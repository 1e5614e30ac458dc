"""The words with which every refusal of a masked run names the way to run it unmasked."""

UNMASKED_HINT = "turn off secure aggregation with secagg = false on the run file's first line"
UNMASKED_MODEL_HINT = "turn off secure aggregation with --no-secagg, or with secagg = false on a gate file's first line"
