# The number of pods. The cluster grows and shrinks with it.
replicas: 3
# The number of members, if it is to be lower. Set it first when you remove half of the pods or more at once.
members: null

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

# Either secretName or issuerRef turns on TLS for clients and between members. Decide this before the first install.
tls:
  # A secret with tls.crt, tls.key and ca.crt. The certificate must be valid for servers and clients, and name
  # *.NAME-members.NAMESPACE.svc.cluster.local and NAME.NAMESPACE.svc.
  secretName: ""
  # A cert-manager issuer that provides ca.crt, such as {name: my-ca, kind: Issuer}.
  issuerRef: {}
  # Whether clients need a certificate from the same CA.
  clientCertAuth: false

auth:
  # A secret with the key "password". A job creates the user root with it, and enables authentication.
  rootPasswordSecret: ""

backup:
  # s3://BUCKET/PREFIX
  url: ""
  # A secret whose keys are the AWS_* variables.
  secretName: ""
  interval: 1h
  changesInterval: 10s
  retention: 24

# What to do after a majority of the volumes is lost. Set one of these, and unset it once it has taken effect.
recovery:
  # Run only the pod with this number, as the only member.
  forceNewClusterFrom: null
  # Stop all pods, and restore backup.url into the empty volume of pod 0.
  restore: false
  restoreArgs: []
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
