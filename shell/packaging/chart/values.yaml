# kubernetes.md in the guide describes these values, and creates the Secrets and the claim that they name.

# Required, such as registry.example/skink:VERSION.
image: ""

# Fixed by the first start, because the number of pods does not change the cluster's membership.
replicas: 3
# The memory includes the page cache.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}
# Each replica's volume. An empty class is the default one.
storage:
  size: 20Gi
  className: ""
# Further arguments of `skink serve`, such as --retention=24h.
extraArgs: []

tls:
  # Has ca.pem and replica.pem, and server.pem if clients use TLS.
  secret: skink-tls
  clients: true

users:
  # Has users.acl, admin.password and backup.password.
  secret: skink-users
  # Instead: a Secret whose key `password` gives all permissions to the one user `default`.
  passwordSecret: ""

# For the Prometheus Operator. The metrics port is open in any case.
monitoring:
  podMonitor: false
  # The text of the alert rules: --set-file monitoring.rules=alerts.yml
  rules: ""
  # The labels by which Prometheus selects those two.
  labels: {}

backups:
  enabled: true
  schedule: "17 * * * *"
  keep: 48
  # An existing claim, so that uninstalling the chart does not delete the backups.
  claim: skink-backups
  # A Secret with restic's variables, such as RESTIC_REPOSITORY and RESTIC_PASSWORD. Each backup is then uploaded.
  bucketSecret: ""

# Setting one of these stops the replicas and the backups, and runs a Job that restores each new, empty volume.
restore:
  # The name of a backup on the claim.
  backup: ""
  # The id of a snapshot in the bucket.
  snapshot: ""
