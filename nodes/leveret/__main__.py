"""Makes `python -m leveret` run the `leveret` command."""

from __future__ import annotations

from leveret.cli.main import main

if __name__ == "__main__":
    main()
