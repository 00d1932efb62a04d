{{- if .Values.backups.enabled -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ quote .Values.backups.schedule }}
  suspend: {{ not (empty (include "skink.restoring" .)) }}
  # One run at a time can use the folder.
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: {{ .Release.Name }}-backup
    spec:
      backoffLimit: 3
      # A run that is stuck must not block all later ones. The next run continues an unfinished backup.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            # Not the replicas' name, which the Services, the disruption budget and the anti-affinity select.
            app.kubernetes.io/name: {{ .Release.Name }}-backup
        spec:
          restartPolicy: Never
          {{- include "skink.pod" . | nindent 10 }}
          containers:
            - {{ include "skink.container" . | indent 14 | trim }}
              args:
                - backup
                # In a fixed order, because a backup is incremental only if it uses the same replica again.
                - --from={{ include "skink.addresses" (list . 7379 false) }}
                # A subdirectory, because the folder must be empty at first, and a volume may have lost+found.
                - --to=/backups/skink
                - --keep={{ .Values.backups.keep }}
              {{- with .Values.backups.bucketSecret }}
                - --then=skink-upload /backups/upload
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              env:
                {{- include "skink.domain" . | nindent 16 }}
                {{- if .Values.users.passwordSecret }}
                - name: SKINK_PASSWORD_FILE
                  value: /etc/skink/password/password
                {{- else }}
                - name: SKINK_USER
                  value: backup
                - name: SKINK_PASSWORD_FILE
                  value: /etc/skink/password/backup.password
                {{- end }}
              resources:
                requests: {cpu: 250m, memory: 256Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: ca, mountPath: /etc/skink/tls, readOnly: true}
                - {name: password, mountPath: /etc/skink/password, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote .Values.backups.claim }}}
            - name: ca
              secret:
                secretName: {{ quote .Values.tls.secret }}
                defaultMode: 0440
                items: [{key: ca.pem, path: ca.pem}]
            {{- include "skink.login" (list . "backup.password") | nindent 12 }}
{{- end }}
