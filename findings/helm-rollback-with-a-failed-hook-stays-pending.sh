#!/usr/bin/env bash
# Helm 4.2.0: a rollback whose pre-rollback hook fails leaves the release in the state pending-rollback, although Helm has
# exited. An upgrade whose hook fails is marked as failed instead. This matters to a chart whose hook protects a quorum.
#
# Expected: both leave a failed revision, and the next upgrade works.
# Seen: after the refused upgrade the next one works. After the refused rollback every upgrade fails with "another operation
# (install/upgrade/rollback) is in progress", until a rollback without a failing hook has run.
#
# Needs micromamba and openssl. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null || true; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix ./tools --channel conda-forge kubernetes-helm=4.2.0 kubernetes-server=1.34.3 etcd
export PATH=$folder/tools/bin:$PATH HOME=$folder NO_PROXY=127.0.0.1
export HELM_KUBEAPISERVER=https://127.0.0.1:26443 HELM_KUBETOKEN=token HELM_KUBEINSECURE_SKIP_TLS_VERIFY=true

url=http://127.0.0.1:23796
etcd --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:23896 2>etcd.log &
openssl genrsa -out key 2>/dev/null
echo token,admin,1,system:masters >tokens
kube-apiserver --etcd-servers $url --bind-address 127.0.0.1 --secure-port 26443 --advertise-address 192.0.2.1 --cert-dir . \
    --token-auth-file tokens --service-account-issuer test --service-account-key-file key --service-account-signing-key-file key \
    --service-cluster-ip-range 10.0.0.0/24 2>api.log &

mkdir -p chart/templates
printf 'apiVersion: v2\nname: chart\nversion: 1.0.0\n' >chart/Chart.yaml
# No controller runs the job, so the hook fails by its timeout.
cat >chart/templates/hook.yaml <<'END'
{{- with .Values.event }}
apiVersion: batch/v1
kind: Job
metadata: {name: hook, annotations: {helm.sh/hook: {{ . }}}}
spec: {template: {spec: {restartPolicy: Never, containers: [{name: hook, image: none}]}}}
{{- end }}
END
for _ in $(seq 90); do helm install release ./chart --set event=pre-rollback >/dev/null 2>&1 && break || sleep 1; done
state() { helm history release --max 1 --output json | sed -E 's/.*"status":"([a-z-]+)".*/\1/'; }

helm upgrade release ./chart --set event=pre-upgrade --timeout 2s && exit 1
[ "$(state)" = failed ]
helm upgrade release ./chart --set event=

helm rollback release 1 --timeout 2s && exit 1
[ "$(state)" = pending-rollback ]
helm upgrade release ./chart --set event= 2>error && exit 1
grep 'another operation' error

helm rollback release 3
helm upgrade release ./chart --set event=
echo "it is still so"
