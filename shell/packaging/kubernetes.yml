---
# Source: skink/templates/replicas.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: skink
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: skink
---
# Source: skink/templates/services.yaml
# Gives each pod a stable name.
apiVersion: v1
kind: Service
metadata:
  name: skink-peers
spec:
  clusterIP: None
  # A replica becomes ready only after it has reached its peers.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: skink
  ports:
    - {name: peer, port: 7380}
    - {name: sentinel, port: 27379}
    - {name: metrics, port: 9379}
---
# Source: skink/templates/services.yaml
# For clients without Sentinel support.
apiVersion: v1
kind: Service
metadata:
  name: skink
spec:
  selector:
    app.kubernetes.io/name: skink
  ports:
    - {name: client, port: 7379}

---
# Source: skink/templates/replicas.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: skink
spec:
  serviceName: skink-peers
  replicas: 3
  # A pod's ordinal is its replica number, and those start at 1.
  ordinals:
    start: 1
  # The default would wait for the first pod to be ready, which needs the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: skink
  template:
    metadata:
      labels:
        app.kubernetes.io/name: skink
    spec:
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
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: skink
      # A stop takes a checkpoint; killing it loses nothing.
      terminationGracePeriodSeconds: 600
      containers:
        - name: skink
          image: "registry.example/skink:VERSION"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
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
            - --cluster=1=skink-1.$(DOMAIN):7380,2=skink-2.$(DOMAIN):7380,3=skink-3.$(DOMAIN):7380
          env:
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: skink-peers.$(NAMESPACE).svc
            # A variable, so that tools started by `kubectl exec` log in too.
            - name: SKINK_PASSWORD_FILE
              value: /etc/skink/password/password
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
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 2Gi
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
          secret: {secretName: "skink-tls", defaultMode: 0440}
        - name: password
          secret:
            secretName: "skink-password"
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: "20Gi"}

---
# Source: skink/templates/backups.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: skink-backup
spec:
  schedule: "17 * * * *"
  suspend: false
  # One run at a time can use the folder.
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/name: skink-backup
    spec:
      backoffLimit: 3
      # A run that is stuck must not block all later ones. The next run continues an unfinished backup.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            # Not the replicas' name, which the Services, the disruption budget and the anti-affinity select.
            app.kubernetes.io/name: skink-backup
        spec:
          restartPolicy: Never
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
          containers:
            - name: skink
              image: "registry.example/skink:VERSION"
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              args:
                - backup
                # In a fixed order, because a backup is incremental only if it uses the same replica again.
                - --from=skink-1.$(DOMAIN):7379,skink-2.$(DOMAIN):7379,skink-3.$(DOMAIN):7379
                # A subdirectory, because the folder must be empty at first, and a volume may have lost+found.
                - --to=/backups/skink
                - --keep=48
              env:
                - name: NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
                - name: DOMAIN
                  value: skink-peers.$(NAMESPACE).svc
                - name: SKINK_PASSWORD_FILE
                  value: /etc/skink/password/password
              resources:
                requests: {cpu: 250m, memory: 256Mi}
                limits: {memory: 1Gi}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: ca, mountPath: /etc/skink/tls, readOnly: true}
                - {name: password, mountPath: /etc/skink/password, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: "skink-backups"}
            - name: ca
              secret:
                secretName: "skink-tls"
                defaultMode: 0440
                items: [{key: ca.pem, path: ca.pem}]
            - name: password
              secret:
                secretName: "skink-password"
                defaultMode: 0440
