#!/usr/bin/env bash
# Checks that a released server and a later one work together during an upgrade, and on the way back:
#   upgrade.sh OLD_AIKV NEW_AIKV [--too-old]
# OLD_AIKV is the previous release, or with --too-old an earlier one. Needs python3. Servers listen on 127.0.0.1, on 20 ports from 11201
# or $PORT on, and 10,000 and 20,000 above. The last line is `N of M`: N checks have passed. Exits with 0 if all have.
set -u
usage='usage: upgrade.sh OLD_AIKV NEW_AIKV [--too-old]'
old=$(command -v "${1:?$usage}") && new=$(command -v "${2:?$usage}") || { echo "$usage" >&2; exit 2; }
exec python3 "$(dirname "$0")/upgrade.py" "$(realpath "$old")" "$(realpath "$new")" "${PORT:-11201}" "${@:3}"
