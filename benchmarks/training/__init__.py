"""The cost of a federated round of a realistic custom task, against its local epochs."""
