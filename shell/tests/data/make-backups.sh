#!/usr/bin/env bash
# make-backups.sh PROGRAM: writes legacy-backups.tar.gz, a data directory and the backups of it. PROGRAM is the last
# release without series of backups, which has cluster version 2. Needs etcdctl.
set -euo pipefail
program=$(realpath "$1") here=$(realpath "$(dirname "$0")")
folder=$(mktemp -d)
cd "$folder"
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23790
"$program" --name one --data-dir data --listen-peer-urls http://127.0.0.1:23800 --log-level error \
    --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS \
    --backup-url b --backup-changes-interval 100ms &
trap 'kill $! 2>/dev/null || true; rm -r "$folder"' EXIT

until "$program" snapshot list b; do sleep 1; done
for revision in 2 3; do
    etcdctl put "key$revision" value
    until "$program" snapshot list b | grep "to $revision "; do sleep 1; done
done
kill $! && wait
find data -type f -size +1M -exec fallocate --dig-holes {} \;
tar --sparse --hole-detection=raw --owner 0 --group 0 --numeric-owner -czf "$here/legacy-backups.tar.gz" data b
