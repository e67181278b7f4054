# Three nodes, each on a host of its own. Build the image and create the secret `quorate` first: see the section
# "Kubernetes" in docs/server/guides/deployment.md. Then: kubectl apply -f kubernetes.yaml
# Bootstrap a new cluster once: kubectl exec quorate-1 -- quorate init --connect 127.0.0.1:7411
# Clients use quorate:7411, with the password and the ca.crt of the secret.
# A node whose volume is lost gets a new ID, and copies the data from the others. Needs Kubernetes 1.31.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  selector: {app: quorate}
  ports: [{name: redis, port: 7411}]
---
# The nodes find each other by these names, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: quorate}
  ports: [{name: redis, port: 7411}, {name: peers, port: 7511}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: quorate}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate-nodes
  # Change QUORATE_CLUSTER with this number, and remove nodes before you lower it: see the section "Kubernetes"
  # in docs/server/guides/deployment.md.
  replicas: 3
  # The entries of QUORATE_CLUSTER begin with 1.
  ordinals: {start: 1}
  # New nodes wait for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: quorate}
  template:
    metadata:
      labels: {app: quorate}
    spec:
      # Its variables would have the names of options.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: quorate}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532}
      containers:
        - name: quorate
          # No registry has this image. Load it into each host, or name your own registry, with a tag.
          image: quorate
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: QUORATE_PEER_ADDRESS
              value: $(POD).quorate-nodes:7511
            - name: QUORATE_ADVERTISE
              value: $(POD).quorate-nodes:7411
            - name: QUORATE_CLUSTER
              value: quorate-1.quorate-nodes:7511,quorate-2.quorate-nodes:7511,quorate-3.quorate-nodes:7511
            - name: QUORATE_TLS
              value: /secret
            # As a variable, the password also serves the commands of `kubectl exec`.
            - name: QUORATE_PASSWORD
              valueFrom: {secretKeyRef: {name: quorate, key: password}}
            - name: QUORATE_HTTP
              value: 0.0.0.0:7611
          ports: [{name: redis, containerPort: 7411}, {name: peers, containerPort: 7511}, {name: http, containerPort: 7611}]
          # Without a majority, no node is ready, and none is restarted.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: http}
            initialDelaySeconds: 60
            timeoutSeconds: 15
            failureThreshold: 6
          volumeMounts: [{name: data, mountPath: /data}, {name: secret, mountPath: /secret, readOnly: true}]
      volumes:
        - name: secret
          # 288 is the mode 0440: the group of `fsGroup` may read the key.
          secret: {secretName: quorate, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
