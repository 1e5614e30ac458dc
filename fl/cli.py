"""The ``fl`` command: runs a command of ``fl.commands.tree``, and turns errors into messages and exit statuses."""

from __future__ import annotations

import itertools
import os
import sys

import click

from fl import console
from fl.commands import tree
from fl.config.spelling import british
from fl.errors import FLError, InputError, StorageError
from fl.system.current_task import command_line

# Disable Flower's telemetry and update check, in this process and in its children.
os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
os.environ.setdefault("FLWR_DISABLE_UPDATE_CHECK", "1")

INTERRUPTED = 130


def main(arguments: list[str] | None = None) -> None:
    """Run the command and exit with its status."""
    if arguments is None:
        arguments = sys.argv[1:]
    with command_line.hidden():  # many commands import a task, which may parse the arguments as its own
        sys.exit(run(arguments))


def run(arguments: list[str]) -> int:
    """Run the command and return its exit status: 0, or that of the error (see ``fl.errors``)."""
    as_json = "--json" in arguments
    verbose = "--verbose" in arguments
    # Accept --verbose anywhere, because users append it to the command that just failed.
    words = [word for word in arguments if word != "--verbose"]
    try:
        if words[:1] == ["--version"]:
            result = tree.version().main(words[1:], prog_name="fl --version", standalone_mode=False)
        else:
            root = tree.for_words(_command_words(words))
            result = root.main(["--verbose", *words] if verbose else words, prog_name="fl", standalone_mode=False)
        return result if isinstance(result, int) else 0
    except FLError as error:
        if verbose:
            console.err.print_exception()
        console.report_error(error, as_json=as_json)
        return error.exit_status
    except click.exceptions.NoArgsIsHelpError as error:
        console.out.print(error.format_message(), markup=False)
        return 2
    except click.ClickException as error:
        command = error.ctx.command_path if isinstance(error, click.UsageError) and error.ctx else "fl"
        console.report_error(_as_fl_error(error.format_message(), f"see {command} --help"), as_json=as_json)
        return 2
    except (KeyboardInterrupt, click.Abort):
        console.say("fl: interrupted")
        return INTERRUPTED
    except BrokenPipeError:  # the reader closed the pipe, e.g. `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except OSError as error:
        if error.errno is None:
            raise
        if verbose:
            console.err.print_exception()
        console.report_error(StorageError(f"{error.strerror}: {error.filename or ''}".rstrip(": ")), as_json=as_json)
        return StorageError.exit_status


def _command_words(arguments: list[str]) -> list[str]:
    """Return the words that may name a command.

    During shell completion, the command line is in the environment. Only its first word counts, because any later one
    may be incomplete.
    """
    if line := os.environ.get("COMP_WORDS") or os.environ.get("_TYPER_COMPLETE_ARGS"):
        arguments = arguments or [word for word in line.split() if word != "--verbose"][1:2]
    words = itertools.dropwhile(lambda word: word == "--", arguments)
    return [british(word) for word in itertools.takewhile(lambda word: not word.startswith("-"), words)]


def _as_fl_error(message: str, hint: str) -> FLError:
    """Convert a click usage error to an ``FLError``, with click's suggestion as the hint."""
    message, _, suggestion = message.partition("Did you mean ")
    if suggestion:
        hint = f"did you mean {suggestion.split('?')[0].strip()}?"
    message = message.rstrip(" .(")
    return InputError(message[:1].lower() + message[1:], hint=hint)


if __name__ == "__main__":
    main()
