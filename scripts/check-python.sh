#!/usr/bin/env bash
# Lints, format-checks and type-checks the repository's Python files.
# Usage: scripts/check-python.sh [--fix]
#   --fix  apply ruff's fixes and formatting instead of only reporting them
# The tools are installed once, into a virtual environment beside Cargo's target directory.
set -euo pipefail

cd "$(dirname "$0")/.."

tools=(
    ruff==0.17.8
    mypy==2.5.0
    "msgspec>=0.19"
    types-grpcio==1.85.0.20261028
    types-protobuf==7.37.0.20261223
    types-setuptools==84.2.0.20261204
    # Where possible, the generator that clients/python/build_backend.py uses.
    "grpcio-tools==1.62.3; python_version < '3.13'"
    "grpcio-tools==1.86.0; python_version >= '3.13'"
)

# One environment per set of versions, so that checkouts with different pins can share the directory.
key=$({ python3 --version; echo "${tools[@]}"; } | cksum | cut -d' ' -f1)
venv=$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/tools/python-check-$key
if [ ! -e "$venv/complete" ]; then
    mkdir -p "$venv"
    (
        if command -v flock >/dev/null; then flock 9; fi
        [ ! -e "$venv/complete" ] || exit 0
        echo "check-python: installing ruff and mypy into $venv" >&2
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet --disable-pip-version-check "${tools[@]}" >&2
        touch "$venv/complete"
    ) 9>"$venv.lock"
fi

files=()
sources=()
listed=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard '*.py' '*.pyi')
while IFS= read -r file; do
    [ -e "$file" ] || continue
    case $file in
        # Exempt from linting, formatting and type checking.
        clients/python/generate.py | clients/python/holdfast/__init__.py | clients/python/holdfast/client.py) ;;
        clients/python/tests/etcd3_check.py | clients/python/tests/test_client.py) ;;
        # The test runner, the shared fixtures, and the program of jepsen/run-failover.
        tests/__main__.py | tests/suites.py | tests/parts.py | tests/compat/harness.py) files+=("$file"); sources+=("$file") ;;
        tests/integration/databases.py | tests/integration/load.py) files+=("$file"); sources+=("$file") ;;
        tests/integration/failover/test_*) files+=("$file") ;;
        tests/integration/failover/*) files+=("$file"); sources+=("$file") ;;
        # Only mypy can run this test.
        clients/python/tests/typed_calls.py) files+=("$file"); sources+=("$file") ;;
        tests/* | */tests/*) files+=("$file") ;;
        *) files+=("$file"); sources+=("$file") ;;
    esac
done <<<"$listed"

config=clients/python/pyproject.toml
ruff() { "$venv/bin/ruff" "$@" --quiet --no-cache --config "$config" "${files[@]}"; }

status=0
if [ "${1:-}" = --fix ]; then
    ruff format
    ruff check --fix || status=1
else
    ruff check || status=1
    ruff format --diff || status=1
fi

# mypy needs the generated stubs, which git ignores.
PYTHONPATH=clients/python "$venv/bin/python" -c 'import generate; generate.up_to_date() or generate.generate()'
cache=$venv/mypy-cache/$(pwd | cksum | cut -d' ' -f1)
export MYPYPATH=clients/python
"$venv/bin/mypy" --strict --config-file "$config" --cache-dir "$cache" "${sources[@]}" || status=1
exit $status
