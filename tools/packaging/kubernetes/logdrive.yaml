# Needs the ConfigMap and the Secret "logdrive". docs/operate/packages.md creates them, and founds the cluster.
apiVersion: v1
kind: Service
metadata:
  name: logdrive
spec:
  clusterIP: None
  # Peers must find a pod whether or not it is ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: logdrive }
  ports:
    - { name: clients, port: 7001 }
    - { name: peers, port: 17001 }
    - { name: metrics, port: 7201 }
---
# Where a client first connects. It then learns the name of each pod.
apiVersion: v1
kind: Service
metadata:
  name: logdrive-clients
spec:
  selector: { app.kubernetes.io/name: logdrive }
  ports:
    - { name: clients, port: 7001 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: logdrive
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: logdrive }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: logdrive
spec:
  serviceName: logdrive
  replicas: 3
  # One pod that waits for `logdrive init` must not keep the others from starting.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: logdrive }
  template:
    metadata:
      labels: { app.kubernetes.io/name: logdrive }
    spec:
      # A minute for the preStop hook, and the rest for the node.
      terminationGracePeriodSeconds: 150
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: logdrive }
      containers:
        - name: logdrive
          # Push the image of the Containerfile to your registry, and name it here.
          image: logdrive:0.1.4
          # Never add --bootstrap: two pods that came back empty would found a second cluster.
          args: [serve, --config, /etc/logdrive/node.toml, --wait-for-init]
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            # For admin commands under `kubectl exec`.
            - { name: LOGDRIVE_CA, value: /etc/logdrive/ca.pem }
            - { name: LOGDRIVE_USER, value: ops }
            - { name: LOGDRIVE_PASSWORD_FILE, value: /etc/logdrive/ops.password }
          ports:
            - { name: clients, containerPort: 7001 }
            - { name: peers, containerPort: 17001 }
            - { name: metrics, containerPort: 7201 }
          # A node is live while it waits or reads its log, so it needs no startup probe.
          livenessProbe:
            httpGet: { path: /live, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: metrics }
            # Gives a new pod time to find its peers, which know whether it has caught up.
            initialDelaySeconds: 30
            periodSeconds: 2
            timeoutSeconds: 2
          # Waits while a group needs this node for its majority. Kubernetes then stops it, whatever the answer.
          lifecycle:
            preStop:
              exec:
                command: [logdrive, node, can-stop, --wait, 60s]
          # The node takes its memory limit from this one, and a core for each whole CPU. The fraction is for its other
          # threads: a pod that reaches its limit on CPU is paused.
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { cpu: 1900m, memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/logdrive }
            - { name: config, mountPath: /etc/logdrive, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap: { name: logdrive }
              - secret: { name: logdrive }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
