#!/usr/bin/env bash
# etcd 3.7.4 and its Go client, here in etcdctl: a watcher that has had no event yet resumes at the revision of its
# creation, not after it, and not at the last revision at which it was connected.
#
# Expected: a reconnect within a second is invisible. A watch without a revision has only changes after it began.
# Seen: after a restart of the server, one watcher gets the put from before it was created. Another, whose key never
# changed, ends with "required revision has been compacted", though it was connected during that compaction and has
# missed nothing. A progress notification before the connection ends prevents both.
#
# Needs Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/{server,etcdctl}/v3@v3.7.4 2>/dev/null
go build -o . go.etcd.io/etcd/{server,etcdctl}/v3
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23794
start() {
    ./server --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS --listen-peer-urls http://127.0.0.1:23894 2>log &
    server=$!
    ./etcdctl --dial-timeout 20s --command-timeout 20s get ready
}

start
./etcdctl watch quiet >quiet 2>&1 &
echo "watch quiet" >commands
tail -f commands | ./etcdctl watch -i >notified 2>&1 &
sleep 2
for value in 1 2 earlier; do ./etcdctl put key $value; done
./etcdctl compaction 3
./etcdctl watch key >new 2>&1 &
printf 'watch key\nprogress\n' >>commands
sleep 2
[ ! -s quiet ]
[ ! -s new ]
grep "progress notify: 4" notified

kill $server
wait $server || true
start
sleep 10
grep -x earlier new
grep "required revision has been compacted" quiet
[ "$(grep -cE 'earlier|compacted' notified)" = 0 ]
