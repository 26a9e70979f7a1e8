# Three nodes with TLS and access control, in the namespace `quorate`.
# See docs/operations/deployment.md for how to build the image and create the Secrets and volumes.
apiVersion: v1
kind: ConfigMap
metadata: {name: quorate, namespace: quorate}
data:
  node.toml: |
    cluster = "quorate"
    peer.listen = "0.0.0.0:7101"
    client.listen = "0.0.0.0:7001"
    http.listen = "0.0.0.0:7201"
    tls = { mode = "required", authority = "/etc/quorate/tls/authority.pem" }
    access = { mode = "required", administrators = ["admin"] }
    # Uncomment the next line to serve etcd's v3 API too, with the same certificates and users.
    # services.etcd.listen = "0.0.0.0:2379"

    [members]
    quorate-0 = { number = 1, peer = "quorate-0.nodes.quorate.svc:7101", client = "quorate-0.nodes.quorate.svc:7001" }
    quorate-1 = { number = 2, peer = "quorate-1.nodes.quorate.svc:7101", client = "quorate-1.nodes.quorate.svc:7001" }
    quorate-2 = { number = 3, peer = "quorate-2.nodes.quorate.svc:7101", client = "quorate-2.nodes.quorate.svc:7001" }
---
apiVersion: v1
kind: Service
metadata: {name: nodes, namespace: quorate}
spec:
  clusterIP: None
  # A node is ready only after it has reached the others, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: client, port: 7001}
    - {name: peer, port: 7101}
    - {name: http, port: 7201}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: quorate, namespace: quorate}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
---
# Each node has a ReplicaSet, because the pods of a StatefulSet share their Secrets and would have each other's keys. Unlike a Deployment, a
# ReplicaSet does not restart its pod after a change, which would stop all nodes at once. Apply a change by evicting the pods instead, as
# deployment.md shows. An eviction respects the PodDisruptionBudget.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: ReplicaSet
    metadata: {name: quorate-0, namespace: quorate}
    spec:
      replicas: 1
      selector:
        matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/instance: quorate-0}
      template:
        metadata:
          labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/instance: quorate-0, statefulset.kubernetes.io/pod-name: quorate-0}
        spec:
          hostname: quorate-0
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: data-quorate-0}}
            - {name: config, configMap: {name: quorate}}
            - {name: tls, secret: {secretName: quorate-0-tls, defaultMode: 0440}}
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - &apart {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: quorate}}}
                # All machines have the same OS, so a pod waits until its predecessor is gone. The label also matches a StatefulSet's pod.
                - {topologyKey: kubernetes.io/os, labelSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: quorate-0}}}
          <<: &pod
            subdomain: nodes
            automountServiceAccountToken: false
            # A Service named quorate would add QUORATE_* variables, which nodes would interpret as settings.
            enableServiceLinks: false
            securityContext:
              runAsNonRoot: true
              runAsUser: 10001
              fsGroup: 10001
              fsGroupChangePolicy: OnRootMismatch
              seccompProfile: {type: RuntimeDefault}
            containers:
              - name: quorate
                image: quorate:0.6.0
                args: [node, --config, /etc/quorate/config/node.toml]
                env:
                  - name: QUORATE_NODE
                    valueFrom: {fieldRef: {fieldPath: "metadata.labels['app.kubernetes.io/instance']"}}
                  - {name: QUORATE_DATA, value: /data}
                  - {name: QUORATE_TLS__CERTIFICATE, value: /etc/quorate/tls/$(QUORATE_NODE).pem}
                  - {name: QUORATE_TLS__KEY, value: /etc/quorate/tls/$(QUORATE_NODE).key}
                ports:
                  - {name: client, containerPort: 7001}
                  - {name: peer, containerPort: 7101}
                  - {name: http, containerPort: 7201}
                # /health keeps passing if the quorum is lost or all disks stall, so neither restarts any pod.
                startupProbe:
                  httpGet: {path: /health, port: http}
                  periodSeconds: 2
                  failureThreshold: 300
                livenessProbe:
                  httpGet: {path: /health, port: http}
                  timeoutSeconds: 5
                  failureThreshold: 6
                readinessProbe:
                  httpGet: {path: /ready, port: http}
                  periodSeconds: 2
                  timeoutSeconds: 2
                # There is no CPU limit, because a throttled leader misses its heartbeats. All data is kept in memory.
                resources:
                  requests: {cpu: "1", memory: 2Gi}
                  limits: {memory: 2Gi}
                securityContext:
                  allowPrivilegeEscalation: false
                  readOnlyRootFilesystem: true
                  capabilities: {drop: [ALL]}
                volumeMounts:
                  - {name: data, mountPath: /data}
                  - {name: config, mountPath: /etc/quorate/config, readOnly: true}
                  # subPath is not used, so that renewed certificates reach a running pod.
                  - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
  - apiVersion: apps/v1
    kind: ReplicaSet
    metadata: {name: quorate-1, namespace: quorate}
    spec:
      replicas: 1
      selector:
        matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/instance: quorate-1}
      template:
        metadata:
          labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/instance: quorate-1, statefulset.kubernetes.io/pod-name: quorate-1}
        spec:
          hostname: quorate-1
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: data-quorate-1}}
            - {name: config, configMap: {name: quorate}}
            - {name: tls, secret: {secretName: quorate-1-tls, defaultMode: 0440}}
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - *apart
                - {topologyKey: kubernetes.io/os, labelSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: quorate-1}}}
          <<: *pod
  - apiVersion: apps/v1
    kind: ReplicaSet
    metadata: {name: quorate-2, namespace: quorate}
    spec:
      replicas: 1
      selector:
        matchLabels: {app.kubernetes.io/name: quorate, app.kubernetes.io/instance: quorate-2}
      template:
        metadata:
          labels: {app.kubernetes.io/name: quorate, app.kubernetes.io/instance: quorate-2, statefulset.kubernetes.io/pod-name: quorate-2}
        spec:
          hostname: quorate-2
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: data-quorate-2}}
            - {name: config, configMap: {name: quorate}}
            - {name: tls, secret: {secretName: quorate-2-tls, defaultMode: 0440}}
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - *apart
                - {topologyKey: kubernetes.io/os, labelSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: quorate-2}}}
          <<: *pod
