"""Provides `celery.__main__.main`, which runs the `leveret` command."""

from __future__ import annotations

from .bin.celery import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
