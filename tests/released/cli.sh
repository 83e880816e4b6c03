#!/usr/bin/env bash
# Runs the commands in cli.txt with the binaries in a directory: cli.sh BIN_DIR
# Needs redis-cli. Starts aikv on 127.0.0.1, port 21101 or $PORT and the next one, with its data in a temporary directory.
set -u
bin=$(cd "${1:?usage: cli.sh BIN_DIR}" && pwd) || exit 2
here=$(cd "$(dirname "$0")" && pwd)
port=${PORT:-21101}
export PATH=$bin:$PATH DATA=$here/data
dir=$(mktemp -d) && cd "$dir" || exit 2
trap 'if [ -s pid ]; then kill "$(cat pid)"; fi; rm -rf "$dir"' EXIT
checked=0 failed=0

check() { # what to say if the command behind it fails
    local what=$1 output
    shift
    checked=$((checked + 1))
    if ! output=$("$@" 2>&1 < /dev/null); then
        failed=$((failed + 1))
        printf 'FAILED  %s\n' "$what"
        sed -n '/./s/^/        /p' <<< "$output" | head -n 3
    fi
}

# Starts a server in the background, with the socket `s`.
started() { ended && aikv --unixsocket s --pidfile pid --daemonize yes --logfile log.txt "$@"; }
ended() {
    if [ -s pid ]; then kill "$(cat pid)"; fi
    soon gone sh -c '[ -e pid ] || echo gone'
}
soon() { # a line, and the command that must print it within a minute
    local until=$((SECONDS + 60))
    until "${@:2}" | grep -qx -- "$1"; do
        [ "$SECONDS" -lt "$until" ] || { echo "${*:2} does not print $1"; return 1; }
        sleep 0.05
    done
}
has() { # a file with the text of INFO, and names of its fields
    local name
    for name in "${@:2}"; do
        grep -q "^$name:" "$1" || { echo "there is no field $name"; return 1; }
    done
}
get() { # a path; prints the answer of the HTTP port, which is the one after $PORT
    (exec 3<> "/dev/tcp/127.0.0.1/$((PORT + 1))" && printf 'GET %s HTTP/1.0\r\n\r\n' "$1" >&3 && tr -d '\r' <&3)
}
exports() { # a file with the text of /metrics, a type, and names of metrics
    local name
    for name in "${@:3}"; do
        grep -qx "# TYPE $name $2" "$1" || { echo "there is no $2 $name"; return 1; }
    done
}
export -f started ended soon has get exports
while read -r line; do
    check "$line" env PORT="$port" bash -c "set -e; $line"
done < <(grep -v -e '^#' -e '^$' "$here/cli.txt")

echo "$checked checked, $failed failed"
[ "$failed" = 0 ]
