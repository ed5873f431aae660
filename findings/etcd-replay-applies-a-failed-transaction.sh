#!/usr/bin/env bash
# etcd 3.6.18: a transaction that has failed because one of its ranges asks for a future revision is applied when the
# member replays its WAL. etcd drops the ranges of a transaction wherever no client waits for the result, and with them the
# reason for the failure. 3.7.5 checks them everywhere.
#
# Expected: an entry has the same result each time that it is applied.
# Seen: the client gets "required revision is a future revision", and the key is absent. After a kill and a start, 3.6.18
# has the key, and 3.7.5 does not.
#
# Needs curl, Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
url=http://127.0.0.1:23795
count() { curl -sf $url/v3/kv/range -d '{"key":"aw=="}' | grep -c '"count"' || true; }
start() {
    # The long interval keeps the entry out of the database, as a crash within 100 ms would.
    ./server --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:23895 \
        --backend-batch-interval 1h 2>>log &
    server=$!
    curl -sf --retry 30 --retry-all-errors --retry-delay 1 $url/health
}

for pair in 3.6.18:1 3.7.5:0; do
    mkdir "$folder/${pair%:*}"
    cd "$folder/${pair%:*}"
    go mod init finding 2>/dev/null
    go get "go.etcd.io/etcd/server/v3@v${pair%:*}" 2>/dev/null
    CGO_ENABLED=0 go build -o server go.etcd.io/etcd/server/v3
    start
    curl -s $url/v3/kv/txn -d '{"success":[{"request_put":{"key":"aw=="}},{"request_range":{"key":"YQ==","revision":99}}]}' |
        grep "required revision is a future revision"
    [ "$(count)" = 0 ]
    kill -9 $server
    wait $server || true
    start
    [ "$(count)" = "${pair#*:}" ]
    kill $server
    wait $server || true
done
