{{/* Not empty while a restore is requested. */}}
{{- define "skink.restoring" -}}
{{ .Values.restore.backup | default .Values.restore.snapshot | default "" }}
{{- end }}

{{/* All replicas as a list of addresses. The arguments are the root, the port, and whether each has its number. */}}
{{- define "skink.addresses" -}}
{{- $root := index . 0 }}{{ $port := index . 1 }}{{ $isNumbered := index . 2 }}
{{- range $number := untilStep 1 (int (add1 $root.Values.replicas)) 1 }}
{{- if gt $number 1 }},{{ end }}{{ if $isNumbered }}{{ $number }}={{ end }}
{{- $root.Release.Name }}-{{ $number }}.$(DOMAIN):{{ $port }}
{{- end }}
{{- end }}

{{- define "skink.domain" -}}
- name: NAMESPACE
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
- name: DOMAIN
  value: {{ .Release.Name }}-peers.$(NAMESPACE).svc
{{- if .Values.tls.clients }}
- name: SKINK_TLS_CA
  value: /etc/skink/tls/ca.pem
{{- end }}
{{- end }}

{{- define "skink.pod" -}}
automountServiceAccountToken: false
# Service links would add SKINK_* variables, the prefix of the server's settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 7379
  runAsGroup: 7379
  fsGroup: 7379
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "skink.container" -}}
name: skink
image: {{ required "set image to your build of Skink, such as registry.example/skink:VERSION" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* Keeps the pods with this name on different nodes. */}}
{{- define "skink.spread" -}}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: {{ . }}
{{- end }}

{{- define "skink.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ quote .Values.storage.size }}}
{{- end }}

{{/* The volume with the login. The arguments are the root, and the keys that are needed of the users' Secret. */}}
{{- define "skink.login" -}}
{{- $users := (first .).Values.users -}}
- name: password
  secret:
    secretName: {{ $users.passwordSecret | default $users.secret | quote }}
    defaultMode: 0440
    {{- if not $users.passwordSecret }}
    items:
      {{- range rest . }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
    {{- end }}
{{- end }}
