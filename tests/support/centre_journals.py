"""Creates a journal as a submission does, without a store."""

from server import journals


def create_journal(runs, config):
    """Return the directory of a new run's journal."""
    directory = journals.create_directory(runs, config.run.name)
    journals.create_in(directory, config)
    return directory
