#!/usr/bin/env bash
# Installs Holdfast in each supported way, outside the checkout, and runs the result.
# Usage: scripts/test-install.sh BINARY [STEP...]      (default: all steps)
#   tarball        unpack the tarball, check its units and run its binary
#   deb            install, reinstall and purge the Debian package in a container (skipped without Docker)
#   lintian        check the Debian package for policy errors (skipped without lintian)
#   python         install the Python client from a git URL and from a wheel
#   cargo-package  package and build the client crates without protoc
#   cargo-install  `cargo install` from a git URL; this is a release build
# Installs from a git URL use the last commit, not the working tree. Servers listen on three free loopback ports, or on
# HOLDFAST_TEST_PORT and the next two.
set -euo pipefail

steps=(tarball deb lintian python cargo-package cargo-install)
usage() { echo "usage: scripts/test-install.sh BINARY [STEP...]; steps: ${steps[*]}" >&2; exit 2; }
[ -f "${1:-}" ] && [ -x "$1" ] || usage
binary=$(realpath "$1")
shift
for step in "$@"; do [[ " ${steps[*]} " == *" $step "* ]] || usage; done
[ $# = 0 ] || steps=("$@")

root=$(cd "$(dirname "$0")/.." && pwd)
commit=$(git -C "$root" rev-parse HEAD)
work=$(mktemp -d)
controller=
step=setup

say() { echo "install test [$SECONDS s]: $*"; }
fail() { say "$*" >&2; exit 1; }

finish() {
    local status=$?
    [ -z "$controller" ] || { kill -KILL "$controller" && wait "$controller"; } 2>/dev/null || true
    if [ $status -ne 0 ]; then
        say "FAILED in step $step"
        [ -z "$controller" ] || tail -20 "$work/controller.log"
    fi
    rm -rf "$work"
    exit $status
}
trap finish EXIT
cd "$work"

# The caller's settings must not reach the programs under test.
first_port=${HOLDFAST_TEST_PORT:-}
for variable in "${!HOLDFAST_@}" PYTHONPATH; do
    [[ $variable =~ ^HOLDFAST_(NO_SKIP|SKIP_LOG)$ ]] || unset "$variable"
done

choose_ports() {
    if [ -n "$first_port" ]; then
        ports=("$first_port" $((first_port + 1)) $((first_port + 2)))
    else
        read -ra ports < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(s.getsockname()[1] for s in sockets))')
    fi
    endpoint=127.0.0.1:${ports[0]}
    listen=(--listen-client "$endpoint" --listen-peer "127.0.0.1:${ports[1]}" --listen-http "127.0.0.1:${ports[2]}")
}

wait_for() { # DESCRIPTION COMMAND...
    local deadline=$((SECONDS + 60)) output
    until output=$("${@:2}" 2>&1); do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting for $1: $output"
        sleep 0.2
    done
}

start_controller() { # BINARY
    local data
    data=$(mktemp -d "$work/data.XXXXXX")
    choose_ports
    "$1" init --data-dir "$data" --partitions 2 >/dev/null
    "$1" serve --data-dir "$data" "${listen[@]}" 2>"$work/controller.log" &
    controller=$!
    wait_for "the controller" "$1" --endpoints "$endpoint" namespaces list
}

stop_controller() {
    kill -TERM "$controller"
    wait "$controller" || fail "the controller exited with status $? after SIGTERM"
    controller=
}

smoke_test() { # BINARY
    start_controller "$1"
    printf 'name = "installed"\ncommand = ["sleep", "3600"]\n' >service.toml
    wait_for "a write" "$1" --endpoints "$endpoint" service apply service.toml
    [[ $("$1" --endpoints "$endpoint" service list -o json) == *'"installed"'* ]] || fail "the service is not listed"
    stop_controller
}

build_packages() {
    [ -d dist ] || "$root/scripts/dist.sh" "$binary" dist
    (cd dist && sha256sum --check --quiet SHA256SUMS)
}

step_tarball() {
    build_packages
    mkdir -p prefix
    tar -C prefix --strip-components=1 -xf dist/*.tar.gz
    local file
    for file in LICENSE lib/sysusers.d/holdfast.conf share/man/man1/holdfast.1.gz \
        share/holdfast/monitoring/{alerts.yml,dashboard.json} share/doc/holdfast/docs/operating/runbooks.md \
        share/{bash-completion/completions/holdfast,zsh/site-functions/_holdfast,fish/vendor_completions.d/holdfast.fish}; do
        [ -s "prefix/$file" ] || fail "the tarball lacks $file"
    done
    [[ $(readelf --sections prefix/bin/holdfast) != *.symtab* ]] || fail "the binary is not stripped"
    [[ $(readelf --dynamic prefix/bin/holdfast) != *libstdc++* ]] || fail "the binary needs the system's libstdc++"
    # On a later glibc than Debian 12's, Rust's standard library links newer functions.
    if printf '%s\n' "$(getconf GNU_LIBC_VERSION)" "glibc 2.36" | sort -CV; then
        [[ ! $(readelf --version-info prefix/bin/holdfast) =~ GLIBC_2\.3[5-9] ]] || fail "the binary needs ${BASH_REMATCH[0]}"
    fi
    [ "$(prefix/bin/holdfast --version)" = "$("$binary" --version)" ] || fail "the binary reports another version"
    if command -v systemd-analyze >/dev/null; then
        local warnings
        sed -i "s|=/usr/local/bin/|=$work/prefix/bin/|" prefix/lib/systemd/system/*.service
        # Unknown keys are only warnings, so the exit status is not enough.
        warnings=$(systemd-analyze verify --man=no "$work"/prefix/lib/systemd/system/*.service 2>&1) || fail "$warnings"
        [[ $warnings != *holdfast* ]] || fail "$warnings"
    else
        "$root/scripts/skip.sh" program "check of the systemd units" "needs systemd-analyze"
    fi
    smoke_test prefix/bin/holdfast
}

# Runs as root in a container without systemd, so it starts the programs as their units would.
check_deb() {
    local cli=(holdfast --endpoints "$endpoint") controller agent instance
    start_as() { setpriv --reuid "$1" --regid "$1" --init-groups "${@:2}" 2>>"/tmp/$1.log" & }
    start_agent() { start_as holdfast-agent "${cli[@]}" agent --data-dir /var/lib/holdfast-agent; agent=$!; }
    trap '[ $? = 0 ] || tail -20 /tmp/holdfast*.log' EXIT

    dpkg --install /dist/*.deb
    [ -z "$(find /etc/systemd -name 'holdfast*')" ] || fail "installing enabled a unit"
    [ "$(stat -c %U:%a /etc/holdfast/controller.env)" = root:600 ] || fail "controller.env is not private"
    runuser -u holdfast -- holdfast init --data-dir /var/lib/holdfast --partitions 2
    start_as holdfast holdfast serve --config /etc/holdfast/holdfast.toml "${listen[@]}"
    controller=$!
    start_agent
    printf '%s\n' 'name = "installed"' 'command = ["sh", "-c", "echo $$ >>/tmp/pids; exec sleep 3600"]' >/tmp/service.toml
    wait_for "a write" "${cli[@]}" service apply /tmp/service.toml
    wait_for "the instance" test -s /tmp/pids
    instance=$(cat /tmp/pids)

    echo "# edited" >>/etc/holdfast/holdfast.toml
    dpkg --install /dist/*.deb
    grep -q '^# edited' /etc/holdfast/holdfast.toml || fail "reinstalling replaced the configuration"
    kill -TERM "$agent"
    wait "$agent"
    start_agent
    timeout 60 "${cli[@]}" service apply /tmp/service.toml --wait
    kill -0 "$instance" && [ "$(cat /tmp/pids)" = "$instance" ] || fail "restarting the agent restarted the instance"
    kill -TERM "$controller"
    wait "$controller"

    dpkg --purge holdfast
    [ ! -e /usr/bin/holdfast ] && [ ! -e /etc/holdfast ] || fail "purging left the binary or the configuration"
    [ -s /var/lib/holdfast/identity ] && [ -n "$(ls /var/lib/holdfast-agent)" ] || fail "purging deleted data"
}

step_deb() {
    build_packages
    if ! docker info >/dev/null 2>&1; then
        "$root/scripts/skip.sh" machine "installation of the Debian package" "needs a Docker daemon"
        return
    fi
    # The image has the package's dependencies, so the container needs no network.
    "$root/scripts/image.sh" "$binary" holdfast:test
    choose_ports
    docker run --rm --init --network none --no-healthcheck --user root --workdir / --volume "$work/dist:/dist:ro" \
        --entrypoint bash holdfast:test -euo pipefail -c "
            rm -r /usr/local/bin/holdfast /etc/holdfast
            userdel holdfast
            $(declare -p endpoint listen)
            $(declare -f say fail wait_for check_deb)
            check_deb"
}

step_lintian() {
    if command -v lintian >/dev/null; then
        build_packages
        lintian --fail-on error dist/*.deb
    else
        "$root/scripts/skip.sh" program "check of the Debian package" "needs lintian"
    fi
}

step_python() {
    local url="git+file://$root@$commit#subdirectory=clients/python" environment
    export PIP_QUIET=1 PIP_DISABLE_PIP_VERSION_CHECK=1
    python3 -m venv from-git
    python3 -m venv from-wheel
    from-git/bin/pip install "$url"
    from-git/bin/pip wheel --no-deps --wheel-dir wheels "$url"
    from-wheel/bin/pip install wheels/holdfast-*.whl
    start_controller "$binary"
    for environment in from-git from-wheel; do
        $environment/bin/python - "$endpoint" $environment <<'PY'
import sys
from importlib.resources import files

from holdfast import Client
from holdfast.v1 import services_pb2 as pb

endpoint, name = sys.argv[1:]
assert (files("holdfast") / "py.typed").is_file(), "the package lacks py.typed"
with Client([endpoint], timeout=30) as client:
    client.put_namespace(name)
    assert name in [namespace.name for namespace in client.namespaces()]
    client.apply_service(name, pb.Spec(launch=pb.Launch(command=["sleep", "3600"])))
    client.get_service(name)
    client.list_snapshot_jobs()
PY
    done
    stop_controller
}

step_cargo_package() {
    mkdir -p no-protoc
    printf '#!/bin/sh\necho "the client crates must build without protoc" >&2\nexit 127\n' >no-protoc/protoc
    chmod +x no-protoc/protoc
    # A new target directory, because cached output of a build script would hide its need for protoc.
    (cd "$root" && PATH="$work/no-protoc:$HOME/.cargo/bin:$PATH" PROTOC="$work/no-protoc/protoc" \
        cargo package --locked --allow-dirty --target-dir "$work/target" \
            -p holdfast-id -p holdfast-cron -p holdfast-file -p holdfast-api -p holdfast-tls -p holdfast-client -p holdfast-entity)
}

step_cargo_install() {
    "$root/scripts/cargo.sh" install --locked --git "file://$root" --rev "$commit" --root "$work/cargo" holdfast
    local banner
    banner=$(cargo/bin/holdfast --version)
    [[ $banner == "holdfast "*" (${commit:0:7}"* ]] || fail "--version prints \"$banner\", without commit ${commit:0:7}"
    smoke_test cargo/bin/holdfast
}

for step in "${steps[@]}"; do
    say "$step"
    "step_${step//-/_}"
done
say passed
