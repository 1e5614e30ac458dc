"""The machine on which a task runs: its device, memory, threads and files. Nothing here depends on a task."""
