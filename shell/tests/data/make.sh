#!/usr/bin/env bash
# make.sh PROGRAM RELEASE: writes release-RELEASE.tar.gz with what a member of that release leaves behind. Needs curl.
#   data      its data directory, with a checkpoint and a WAL after it
#   b         a series of backups: a snapshot with the keys a and b, and changes that add c
#   snapshot  the output of `snapshot save`, with all three keys
# release-0.2.0.tar.gz is older than this script. It has no file `snapshot`, and all its keys are in changes.
set -euo pipefail
program=$(realpath "$1") release=$2 here=$(realpath "$(dirname "$0")")
folder=$(mktemp -d) url=http://127.0.0.1:23790
cd "$folder"
trap 'kill $! 2>/dev/null || true; rm -r "$folder"' EXIT
start() {
    "$program" --name one --data-dir data --listen-peer-urls http://127.0.0.1:23800 --log-level error --bcrypt-cost 4 \
        --listen-client-urls $url --advertise-client-urls $url "$@" &
    until curl -sf $url/readyz; do sleep 0.1; done
}
call() { curl -sf "$url/v3/$1" -d "$2"; }
put() { call kv/put "{\"key\":\"$(printf %s "$1" | base64)\",\"value\":\"$(printf %s "$2" | base64 -w0)\",\"lease\":${3:-0}}"; }
wait_for_backup() { until "$program" snapshot list b 2>/dev/null | grep "to $1 "; do sleep 0.1; done; }

start --snapshot-count 2
call auth/user/add '{"name":"app","password":"secret"}'
call lease/grant '{"ID":7,"TTL":100000}'
"$program" quota set a 1MB --endpoints $url
put a "$(printf '%01000d' 7)"
put b leased 7
sleep 1
kill $! && wait

start --backup-url b --backup-changes-interval 100ms
wait_for_backup 3
put c new
wait_for_backup 4
"$program" snapshot save snapshot --endpoints $url
kill -9 $! && wait
find data -type f -size +1M -exec fallocate --dig-holes {} \;
tar --sparse --hole-detection=raw --owner 0 --group 0 --numeric-owner -czf "$here/release-$release.tar.gz" data b snapshot
