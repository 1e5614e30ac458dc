"""What the runner and its executors share about one task, and the call of its ClientApp in the task's process."""
