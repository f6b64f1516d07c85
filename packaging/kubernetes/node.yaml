# Generated from chart/templates/node.yaml by `lint --update`.
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: plinth-csi-node, namespace: "plinth"}
spec:
  selector: {matchLabels: {app: plinth-csi-node}}
  template:
    metadata: {labels: {app: plinth-csi-node}}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      # The driver runs the host's iscsiadm and multipath, and makes NVMe connections in the host's network, so sessions survive a restart of this pod.
      hostPID: true
      containers:
        - name: driver
          image: plinth-csi:0.5.0
          imagePullPolicy: IfNotPresent
          args:
            - --node=$(NODE)
            - --host-exec=nsenter --target 1 --mount --net --ipc
            - --host-pid=1
            - --transport=iscsi
            - --api=$(URLS)
            - --token-file=/api/token
            - --ca-file=/api/ca.crt
            - --chap-secret-file=/chap/chap-secret
            - --health-port=9808
            - --topology
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: URLS, valueFrom: {secretKeyRef: {name: "plinth-node-api", key: urls}}}
          resources: {"requests":{"cpu":"10m","memory":"64Mi"}}
          startupProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: iscsi, mountPath: /etc/iscsi, readOnly: true}
            - {name: api, mountPath: /api, readOnly: true}
            - {name: chap, mountPath: /chap, readOnly: true}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.13.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.plinth.dev/csi.sock
            - --timeout=10s
            - --http-endpoint=:9809
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz, port: 9809}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz, port: 9809}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registration, mountPath: /registration}]
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/csi.plinth.dev, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {name: iscsi, hostPath: {path: /etc/iscsi, type: Directory}}
        - {name: api, secret: {secretName: "plinth-node-api"}}
        - {name: chap, secret: {secretName: "plinth-chap", optional: true}}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.plinth.dev}
spec: {attachRequired: true, fsGroupPolicy: File, storageCapacity: true}
