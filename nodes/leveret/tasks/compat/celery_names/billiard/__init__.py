"""The few names of billiard, Celery's process library, that integrations import.

`install_as_celery()` offers this package as `billiard` if the real one isn't installed.
"""

from __future__ import annotations

from multiprocessing import Process, cpu_count, current_process
from typing import Final

__all__ = ["VERSION", "Process", "cpu_count", "current_process"]

VERSION: Final = (4, 2, 0)
