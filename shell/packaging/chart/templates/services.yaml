# Gives each pod a stable name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
spec:
  clusterIP: None
  # A replica becomes ready only after it has reached its peers.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ .Release.Name }}
  ports:
    - {name: peer, port: 7380}
    - {name: sentinel, port: 27379}
    - {name: metrics, port: 9379}
---
# For clients without Sentinel support.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  selector:
    app.kubernetes.io/name: {{ .Release.Name }}
  ports:
    - {name: client, port: 7379}
