{{- $name := include "skink.restoring" . }}
{{- $isRemote := not (empty .Values.restore.snapshot) }}
{{- if $name }}
{{- if and $isRemote .Values.restore.backup }}
{{- fail "set only one of restore.backup and restore.snapshot" }}
{{- else if and $isRemote (not (regexMatch "^[0-9a-f]{8,64}$" $name)) }}
{{- fail "restore.snapshot must be an id from `restic snapshots`, as a string, so that all replicas restore the same one" }}
{{- else if not (or $isRemote (regexMatch "^(earlier\\.[0-9a-f]{16}/)?[0-9]{6,}-[0-9]{8}T[0-9]{6}Z$" $name)) }}
{{- fail "restore.backup must be the name of one backup, such as 000002-20270101T030000Z" }}
{{- end }}
{{- /* The only setting that a restore fixes, and does not take from the backup. */}}
{{- $logFile := regexFind "--log-file-mb=[0-9]+" (join " " .Values.extraArgs | replace "mb " "mb=") }}
{{- range $number := untilStep 1 (int (add1 .Values.replicas)) 1 }}
---
# The StatefulSet takes over this claim, because it has the name that it would give.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $.Release.Name }}-{{ $number }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "skink.claim" $ | nindent 2 }}
---
# It fails, and changes no data, unless the volume is empty.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-restore-{{ $number }}
  labels:
    app.kubernetes.io/name: {{ $.Release.Name }}-restore
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ $.Release.Name }}-restore
    spec:
      restartPolicy: Never
      {{- include "skink.pod" $ | nindent 6 }}
      # A new volume may be bound to the node that first uses it.
      {{- include "skink.spread" (print $.Release.Name "-restore") | nindent 6 }}
      containers:
        - {{ include "skink.container" $ | indent 10 | trim }}
          {{- if $isRemote }}
          command:
            - sh
            - -ec
            - |
              trap 'rm -rf download' EXIT
              rm -rf download
              restic restore "$SNAPSHOT" --no-cache --no-lock --target download
              skink restore download --data /var/lib/skink/data {{ $logFile }}
          env:
            - {name: SNAPSHOT, value: {{ quote $name }}}
          envFrom:
            - secretRef: {name: {{ required "restore.snapshot needs backups.bucketSecret" $.Values.backups.bucketSecret | quote }}}
          {{- else }}
          args: [restore, /backups/skink/{{ $name }}, --data=/var/lib/skink/data{{ with $logFile }}, {{ . }}{{ end }}]
          {{- end }}
          resources:
            {{- toYaml $.Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/skink}
            {{- if not $isRemote }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $.Release.Name }}-{{ $number }}}
        {{- if not $isRemote }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote $.Values.backups.claim }}, readOnly: true}
        {{- end }}
{{- end }}
{{- end }}
