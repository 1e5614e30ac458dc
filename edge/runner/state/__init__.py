"""What the runner stores between tasks, and when it deletes that. Each module owns one kind of file."""
