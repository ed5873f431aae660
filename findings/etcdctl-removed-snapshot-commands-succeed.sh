#!/usr/bin/env bash
# etcdctl 3.7.4: `snapshot status` and `snapshot restore`, which have moved to etcdutl, succeed for any file.
#
# Expected: an error, as for any other unknown command.
# Seen: the help text, and exit code 0. So a backup script that checks its file with `etcdctl snapshot status` goes on
# passing after an upgrade, also if the file is missing.
#
# Needs Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/etcdctl/v3@v3.7.4 2>/dev/null
go build -o etcdctl go.etcd.io/etcd/etcdctl/v3

if ./etcdctl unknown 2>/dev/null; then exit 1; fi
for command in status restore; do
    ./etcdctl snapshot $command missing.db 2>&1 | grep Usage
done
