"""Keeps other threads from changing the seeded order in which trio runs a test's tasks."""

import threading
from random import Random

from trio._core import _run as trio_run

_MAIN_GENERATOR = trio_run._r  # Hypothesis seeds this one.


class _GeneratorPerThread(threading.local):
    def __init__(self):
        is_main = threading.current_thread() is threading.main_thread()
        generator = _MAIN_GENERATOR if is_main else Random()
        self.seed = generator.seed
        self.shuffle = generator.shuffle
        self.random = generator.random
        self.uniform = generator.uniform


def separate_threads():
    """Give each thread's scheduler its own random numbers.

    All of trio's runs share one generator, and the broker of `memory://` outlives its test.
    """
    trio_run._r = _GeneratorPerThread()
