# The number of pods. The cluster grows and shrinks with it.
replicas: 3

image:
  # No image is published yet. Build one with `cargo x package image`, and push it to your registry.
  repository: localhost/metastore
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

persistence:
  # A member that replaces damaged or retained data keeps the old files, so allow for a second copy.
  # A StatefulSet cannot change its size later; edit the claims instead.
  size: 10Gi
  storageClassName: ""

# The member derives its budgets from the memory limit.
resources:
  requests: {cpu: 100m, memory: 1Gi}
  limits: {memory: 1Gi}

# Either secretName or issuerRef turns on TLS for clients and between members. That cannot be changed after the install.
tls:
  # A secret with tls.crt, tls.key and ca.crt. The certificate must be valid for servers and clients, and name
  # *.NAME-members.NAMESPACE.svc.cluster.local, NAME.NAMESPACE.svc, and any other name that your clients use.
  secretName: ""
  # A cert-manager issuer that provides ca.crt, such as {name: my-ca, kind: Issuer}.
  issuerRef: {}
  # Whether clients need a certificate from the same CA.
  clientCertAuth: false

auth:
  # A secret with the key "password". The members create the user root with it, and enable authentication before they serve.
  rootPasswordSecret: ""

backup:
  # s3://BUCKET/PREFIX
  url: ""
  # A secret whose keys are the AWS_* variables.
  secretName: ""
  interval: 1h
  changesInterval: 10s
  retention: 24
  # zstd or none.
  compression: zstd
  # The public keys of age to which backups are encrypted. Only turning encryption on or off restarts the pods.
  recipients: []
  # A secret with the key "hmac-key", which authenticates backups. A restore then refuses backups without its HMAC.
  hmacKeySecret: ""

# What to do after a majority of the volumes is lost. Set one of these, and set it back to its default once it has taken effect.
recovery:
  # Run only the pod with this number, as the only member. -1 turns that off.
  forceNewClusterFrom: -1
  # Stop all pods, and restore backup.url into the empty volume of pod 0.
  restore: false
  restoreArgs: []
  # A secret with the key "identity", which has the private keys of age. Only the restore mounts it. Delete it afterwards.
  identitySecret: ""
  # Begin with an empty store although there are backups.
  bootstrapDespiteBackups: false

# A ServiceMonitor and the alerts, for the Prometheus operator.
monitoring:
  enabled: false
  # The alerts cover every MetaStore and etcd that Prometheus scrapes, so one release with them is enough.
  alerts: true
  labels: {}

# A policy that closes the peer port to other pods, and opens the client and metrics ports to all.
networkPolicy: false

antiAffinity:
  # Whether a pod stays pending instead of sharing a node with another member.
  required: false
  topologyKey: kubernetes.io/hostname

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Further flags, such as --auto-compaction-retention=1h.
extraArgs: []
clusterDomain: cluster.local
serviceAccountName: ""
priorityClassName: ""
podAnnotations: {}
nodeSelector: {}
tolerations: []
