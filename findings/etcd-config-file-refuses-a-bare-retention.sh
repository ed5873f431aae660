#!/usr/bin/env bash
# etcd 3.7.4: `--auto-compaction-retention=1` works as a flag, but stops the start as a line of the configuration file.
#
# Expected: `auto-compaction-retention: 1` means one hour, like the flag. The numbers beside it need no quotes.
# Seen: etcd exits with "cannot unmarshal number into Go struct field configYAML.Config.auto-compaction-retention of type
# string". The number must be quoted. So a template that copies values into the file works with `1h` and fails with `1`.
#
# Needs Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/server/v3@v3.7.4 2>/dev/null
go build -o server go.etcd.io/etcd/server/v3
url=http://127.0.0.1:0
settings=(name=one "listen-client-urls=$url" "advertise-client-urls=$url" "listen-peer-urls=$url"
    "initial-advertise-peer-urls=$url")

# outcome ARG…: whether the server still runs after two seconds.
outcome() {
    local code=0
    rm -rf one.etcd
    timeout 2 ./server "$@" >log 2>&1 || code=$?
    if [ "$code" -eq 124 ]; then echo runs; else echo exits; fi
}

in_file() {
    printf '%s\n' "${settings[@]/=/: }" "auto-compaction-retention: $1" >config.yaml
    outcome --config-file config.yaml
}

seen="flag 1 $(outcome "${settings[@]/#/--}" --auto-compaction-retention=1)"
seen+=", file 1h $(in_file 1h), file '1' $(in_file "'1'"), file 1 $(in_file 1)"
echo "$seen"
[ "$seen" = "flag 1 runs, file 1h runs, file '1' runs, file 1 exits" ] && grep -q 'cannot unmarshal number' log
