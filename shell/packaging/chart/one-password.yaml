# The values of kubernetes.yml: clients share one password, and do not use TLS.
image: registry.example/skink:VERSION
tls:
  clients: false
users:
  passwordSecret: skink-password
