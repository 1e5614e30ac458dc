"""What a task's process knows about itself, and the progress and times that it reports to the runner."""
