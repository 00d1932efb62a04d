{{- if not (has (int .Values.replicas) (untilStep 1 16 1)) }}{{ fail "replicas must be 1 to 15" }}{{ end -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}-peers
  replicas: {{ if include "skink.restoring" . }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # A pod's ordinal is its replica number, and those start at 1.
  ordinals:
    start: 1
  # The default would wait for the first pod to be ready, which needs the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ .Release.Name }}
    spec:
      {{- include "skink.pod" . | nindent 6 }}
      {{- include "skink.spread" .Release.Name | nindent 6 }}
      # A stop takes a checkpoint; killing it loses nothing.
      terminationGracePeriodSeconds: 600
      containers:
        - {{ include "skink.container" . | indent 10 | trim }}
          args:
            - serve
            # A subdirectory, so that BACKUP TO can write next to it on the same volume.
            - --data=/var/lib/skink/data
            - --listen=0.0.0.0:7379
            - --sentinel-listen=0.0.0.0:27379
            - --metrics-listen=0.0.0.0:9379
            - --peer-listen=0.0.0.0:7380
            - --peer-cert=/etc/skink/tls/replica.pem
            - --replica=$(POD_INDEX)
            - --cluster={{ include "skink.addresses" (list . 7380 true) }}
            {{- if .Values.tls.clients }}
            - --tls-cert=/etc/skink/tls/server.pem
            {{- end }}
            {{- if not .Values.users.passwordSecret }}
            - --acl-file=/etc/skink/password/users.acl
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            {{- include "skink.domain" . | nindent 12 }}
            # A variable, so that tools started by `kubectl exec` log in too.
            {{- if .Values.users.passwordSecret }}
            - name: SKINK_PASSWORD_FILE
              value: /etc/skink/password/password
            {{- else }}
            - name: SKINK_INIT_FILES
              value: /etc/skink/password
            {{- end }}
          ports:
            - {name: client, containerPort: 7379}
            - {name: peer, containerPort: 7380}
            - {name: sentinel, containerPort: 27379}
            - {name: metrics, containerPort: 9379}
          # Rollouts and the disruption budget rely on this probe. Never use /serving here: it succeeds before a
          # rebuilt replica holds the data.
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1
          # Succeeds while a replica waits for its peers or recovers, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/skink}
            - {name: tls, mountPath: /etc/skink/tls, readOnly: true}
            - {name: password, mountPath: /etc/skink/password, readOnly: true}
            - {name: temporary, mountPath: /tmp}
      volumes:
        # For tools that `kubectl exec` starts, such as an import from a pipe. It keeps their files off the data volume.
        - name: temporary
          emptyDir: {}
        - name: tls
          secret: {secretName: {{ quote .Values.tls.secret }}, defaultMode: 0440}
        {{- include "skink.login" (list . "users.acl" "admin.password") | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "skink.claim" . | nindent 8 }}
