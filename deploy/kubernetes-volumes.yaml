# The nodes' volumes. They are not in kubernetes.yaml, so that deleting the objects of that file keeps the data.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data-quorate-0, namespace: quorate}
    spec: &claim
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 10Gi}
  - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data-quorate-1, namespace: quorate}, spec: *claim}
  - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data-quorate-2, namespace: quorate}, spec: *claim}
