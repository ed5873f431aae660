# The members' messages speak of flags and directories. They add these sentences to each message that has the phrase.
metastore force-new-cluster: With the Helm chart, set recovery.forceNewClusterFrom to the number of that pod, and later to -1.
metastore unfence: With the Helm chart, run it with kubectl exec on /data/metastore, and then delete the pod.
--bootstrap-despite-backups: With the Helm chart, set recovery.restore or recovery.bootstrapDespiteBackups.
--backup-url: With the Helm chart, backup.url and backup.secretName say where the backups are.
--initial-cluster: With the Helm chart, the list follows the value replicas, and can take two minutes to reach a pod.
--root-password-env: With the Helm chart, that is the key "password" of the secret in auth.rootPasswordSecret.
--auto-compaction-retention: &flag With the Helm chart, put the flag into extraArgs.
--quota-backend-bytes: *flag
directory aside: &volume With the Helm chart, delete the pod's volume claim and then the pod. That deletes its data, so if it may have writes that the others lack, first set the volume's reclaim policy to Retain.
directories aside: *volume
its data directory, and add: *volume
empty its data directory: *volume
