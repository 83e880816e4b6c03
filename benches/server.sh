#!/usr/bin/env bash
# Measures the processor time of a request in aikv beside redis-server, and prints a table in Markdown. Needs Linux.
#
# Each round starts all servers anew on loopback. They take turns for each command, so that a change of the machine affects all alike.
# A figure is the processor time of the server's process, user and kernel, in the best round. The disk is compared with Redis and its
# log, memory with Redis without one.
set -euo pipefail

usage() {
    cat >&2 <<'END'
usage: benches/server.sh [-P PIPELINE] [-n REQUESTS] [-r ROUNDS] [-f everysec|always] [-e ENGINES] [-t TESTS] [-p PORT] AIKV...
    AIKV: one program, or several to compare. ENGINES: aidb,memory. TESTS: some of the default, in its order:
    set,get,incr,lpush,lrange,lpop,sadd,hset,spop,zadd,zpopmin,mset,script,script-incr
    Defaults: -P 16 -n 300000 -r 3 -f everysec -p 22000; the servers take the ports after PORT.
END
    exit 2
}

pipeline=16 requests=300000 rounds=3 fsync=everysec engines=aidb,memory port=22000
tests=set,get,incr,lpush,lrange,lpop,sadd,hset,spop,zadd,zpopmin,mset,script,script-incr
while getopts P:n:r:f:e:t:p: option; do
    case $option in
        P) pipeline=$OPTARG ;;
        n) requests=$OPTARG ;;
        r) rounds=$OPTARG ;;
        f) fsync=$OPTARG ;;
        e) engines=$OPTARG ;;
        t) tests=$OPTARG ;;
        p) port=$OPTARG ;;
        *) usage ;;
    esac
done
shift $((OPTIND - 1))
[ $# -gt 0 ] || usage
programs=("$@")

scratch=$(mktemp -d)
names=() pids=()

stop() {
    [ ${#pids[@]} = 0 ] || { kill -KILL "${pids[@]}" && wait "${pids[@]}"; } 2>/dev/null || true
    names=() pids=()
    rm -rf "$scratch"/server-*
}
trap 'stop; rm -rf "$scratch"' EXIT

# Starts a server with a name for its column, and waits until it answers.
start() {
    local own=$((port + 1 + ${#pids[@]}))
    names+=("$1")
    shift
    mkdir "$scratch/server-$own"
    "$@" --bind 127.0.0.1 --port "$own" --dir "$scratch/server-$own" --save "" >"$scratch/log" 2>&1 &
    pids+=($!)
    until [ "$(redis-cli -p "$own" ping 2>/dev/null)" = PONG ]; do
        kill -0 $! 2>/dev/null || { cat "$scratch/log" >&2; exit 1; }
        sleep 0.05
    done
}

start_all() {
    local engine program logged
    for engine in ${engines//,/ }; do
        logged=()
        [ "$engine" = memory ] || logged=(--appendfsync "$fsync")
        if [ "$engine" = memory ]; then
            start Redis redis-server
        else
            start "Redis with log" redis-server --appendonly yes --auto-aof-rewrite-percentage 0 "${logged[@]}"
        fi
        for program in "${programs[@]}"; do
            start "${program##*/}, ${engine/aidb/disk}" "$program" --engine "$engine" "${logged[@]}"
        done
    done
}

ticks() { awk '{ print $14 + $15 }' "/proc/$1/stat"; }

# Runs a test against server number $2, and prints its ticks and requests a second.
measure() {
    local own=$((port + 1 + $2)) words before rate
    case $1 in
        lrange) words=(lrange mylist 0 99) ;;
        script) words=(evalsha "$(redis-cli -p "$own" script load 'return 1')" 0) ;;
        script-incr) words=(evalsha "$(redis-cli -p "$own" script load 'return redis.call("incr", KEYS[1])')" 1 n:__rand_int__) ;;
        *) words=(-t "$1") ;;
    esac
    before=$(ticks "${pids[$2]}")
    rate=$(redis-benchmark -p "$own" -r 1000000 -c 50 -P "$pipeline" -n "$requests" --csv "${words[@]}" | awk -F '","' 'END { print $2 }')
    echo "$(($(ticks "${pids[$2]}") - before))"$'\t'"$rate"
}

for _ in $(seq "$rounds"); do
    start_all
    for test in ${tests//,/ }; do
        for server in "${!pids[@]}"; do
            echo "$test"$'\t'"${names[$server]}"$'\t'"$(measure "$test" "$server")"
        done
    done
    stop
done >"$scratch/figures"

awk -F '\t' -v scale="$((1000000 / $(getconf CLK_TCK)))" -v requests="$requests" '
    !($1 in is_test) { is_test[$1]; tests[++rows] = $1 }
    !($2 in is_server) { is_server[$2]; servers[++columns] = $2 }
    !(($1, $2) in time) || $3 * scale / requests < time[$1, $2] { time[$1, $2] = $3 * scale / requests }
    $4 > rate[$1, $2] { rate[$1, $2] = $4 }
    function table(title, figures, unit, format,    row, column, figure, redis) {
        printf "| %s |", title
        for (column = 1; column <= columns; column++) printf " %s |", servers[column]
        printf "\n|---|"
        for (column = 1; column <= columns; column++) printf "--:|"
        for (row = 1; row <= rows; row++) {
            printf "\n| %s |", tests[row]
            for (column = 1; column <= columns; column++) {
                figure = figures[tests[row], servers[column]] / unit
                printf " " format, figure
                if (servers[column] ~ /^Redis/) redis = figure
                else if (redis > 0) printf " (%.2f)", figure / redis
                printf " |"
            }
        }
        printf "\n\n"
    }
    END {
        table("us a request (of Redis)", time, 1, "%.1f")
        table("thousand requests/s (of Redis)", rate, 1000, "%.0f")
    }' "$scratch/figures"
