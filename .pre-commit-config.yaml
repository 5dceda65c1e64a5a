# Turn these on with `.venv/bin/pre-commit install`. They use the tools in .venv, so they agree with `make check`.
repos:
  - repo: local
    hooks:
      - {id: ruff, name: lint, entry: .venv/bin/ruff check --fix --force-exclude, language: system, types: [python]}
      - {id: format, name: format, entry: .venv/bin/ruff format --force-exclude, language: system, types: [python]}
      - {id: check, name: types and imports, entry: make check, language: system, pass_filenames: false, stages: [pre-push]}
default_install_hook_types: [pre-commit, pre-push]
default_stages: [pre-commit]
