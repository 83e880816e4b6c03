"""Helpers for running commands and waiting for conditions, always with a timeout."""

import os
import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")
Json = dict[str, Any]

# The address of the test, the API server and the DNS server.
GATEWAY = "10.0.0.1"
# Only a failing test waits this long.
TIMEOUT_SECONDS = 420


class CommandError(Exception):
    """A command exited with an error. The message is its output."""


def run(*command: object, stdin: str = "") -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS)
    if done.returncode != 0:
        raise CommandError(done.stdout + done.stderr)
    return done.stdout


def until(what: str, attempt: Callable[..., T | None], *arguments: object) -> T:
    """Returns the first truthy result of `attempt(*arguments)`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := attempt(*arguments)):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.5)
    return result


def spawn(task: Callable[[], None]) -> threading.Thread:
    """Runs `task` in the background. An exception ends the whole test, which would otherwise wait for a timeout."""

    def guarded() -> None:
        try:
            task()
        except Exception:
            traceback.print_exc()
            os._exit(1)

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread
