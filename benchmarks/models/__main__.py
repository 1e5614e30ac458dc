"""Benchmarks of large models: the cost of a round, memory, transfer throughput, 16-bit updates and LoRA adapters.

python -m benchmarks.models [--quick] [--json] [NAME …]
"""

from __future__ import annotations

from benchmarks.models.half_precision import halves_accuracy
from benchmarks.models.lora import adapters, lora_factors
from benchmarks.models.round_cost import flare_ratio, round_cpu, round_memory, slow_connection, thin_round
from benchmarks.models.sizes import central_memory, line_share
from benchmarks.models.thin_accuracy import thin_digits, thin_images, thin_lora
from benchmarks.support.report import main

if __name__ == "__main__":
    rounds = [round_cpu, round_memory, flare_ratio, slow_connection, thin_round]
    thin = [thin_digits, thin_images, thin_lora]
    main(str(__doc__), [*rounds, central_memory, line_share, halves_accuracy, *thin, adapters, lora_factors])
