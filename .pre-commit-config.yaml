# The fast ones of `make check`, from the environment that `make` has set up.
repos:
  - repo: local
    hooks:
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: import-rules
        name: import rules
        entry: .venv/bin/lint-imports
        language: system
        pass_filenames: false
        types_or: [python, toml]
      - id: task-layers
        name: the task library's layers
        entry: .venv/bin/lint-imports .ci/task_layers.toml --no-cache
        language: system
        pass_filenames: false
        types_or: [python, toml]
      - id: layout
        name: layout
        entry: .venv/bin/python -m pytest -q tests/test_layout.py
        language: system
        pass_filenames: false
