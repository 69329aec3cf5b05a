"""Subprocesses and polling."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path


class Failure(Exception):
    """A scenario cannot continue."""


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the command's output, or raises Failure with its error output."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=900)
    if done.returncode:
        raise Failure(f"`{' '.join(map(str, command))}` failed: {done.stderr.strip()}")
    return done.stdout.strip()


def wait_for(what: str, condition: Callable[[], object], seconds: float = 300, interval: float = 1) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"Timed out after {seconds:.0f} s waiting for {what}.")
        time.sleep(interval)


def sleep_until(instant: float) -> None:
    time.sleep(max(0, instant - time.time()))
