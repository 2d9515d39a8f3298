# Three voters, which form their cluster by themselves, and workers, which enrol. A voter's pod that loses its volume gets its
# data from the others.
#
# Create the identities of the voters once, with two for later growth. Each is an issuer: it renews its own certificate, and
# enrols workers. The realm's key stays in the folder `realm`:
#     macula init macula-0 --authority realm --role voter --listen 127.0.0.1:0
#     for n in 1 2 3 4; do macula init macula-$n --join macula-0 --authority realm --role voter; done
#     for n in 0 1 2 3 4; do macula identity delegate --dir macula-$n --authority realm --role worker; done
#     for n in 0 1 2 3 4; do kubectl create secret generic macula-$n --from-file=macula-$n; done
# Once the voters are ready, invite the workers. Each new pod uses the token once, and has a key and a name of its own:
#     kubectl exec macula-0 -- macula identity invite worker --role worker --count 100000 --valid-for 1year --address macula:7400 >token
#     kubectl create secret generic macula-workers --from-file=token
# Update the image, or anything else of the pods. Without the script, the running pods stay as they are:
#     kubectl apply -f kubernetes.yaml && ./update-pods
# Give a voter another certificate, for example with a further role. The pod takes it without a restart:
#     macula identity rotate --dir macula-0 --authority realm
#     kubectl create secret generic macula-0 --from-file=macula-0 --dry-run=client -o yaml | kubectl apply -f -
# Scale up. More than five pods need further Secrets below, and more than half of them as expected voters:
#     kubectl scale statefulset macula --replicas=5
# Scale down. A removed voter stays out while it has its volume:
#     for n in 4 3; do kubectl exec macula-0 -- macula raft remove-voter macula-$n; done
#     kubectl scale statefulset macula --replicas=3
#     kubectl delete pvc data-macula-3 data-macula-4
#
# macula-workload/cli/tests/processes/kubernetes.rs runs the containers of this file as processes. No test applies
# the file to a Kubernetes cluster.
apiVersion: v1
kind: Service
metadata: { name: macula }
spec:
  clusterIP: None
  # The pods have to find each other before they are ready.
  publishNotReadyAddresses: true
  selector: { app: macula }
  ports:
    - { name: mesh, port: 7400, protocol: UDP }
    - { name: metrics, port: 9464 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: macula }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: macula } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: macula }
spec:
  serviceName: macula
  replicas: 3
  # No voter is ready before the others run.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget, and deletes macula-2 even while macula-0 is down.
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  selector: { matchLabels: { app: macula } }
  template:
    metadata:
      labels: { app: macula }
      annotations:
        kubectl.kubernetes.io/default-container: macula
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        prometheus.io/path: /metrics
    spec:
      # Longer than node.drain and node.shutdown together.
      terminationGracePeriodSeconds: 60
      # A Service named macula would set MACULA_PORT, which is no configuration.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise each start would open the keys on the volume to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # One machine must not take two voters with it. Remove this on a cluster with fewer machines than pods.
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: macula } } }
      initContainers:
        # Copies the identity of this pod, so that the node cannot read the keys of the others.
        - name: identity
          image: busybox:1.38
          command: [sh, -c, "install -m 600 /secrets/$(hostname)/* /data/"]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts: &identities
            - { name: data, mountPath: /data }
            - { name: macula-0, mountPath: /secrets/macula-0, readOnly: true }
            - { name: macula-1, mountPath: /secrets/macula-1, readOnly: true }
            - { name: macula-2, mountPath: /secrets/macula-2, readOnly: true }
            - { name: macula-3, mountPath: /secrets/macula-3, readOnly: true }
            - { name: macula-4, mountPath: /secrets/macula-4, readOnly: true }
      containers:
        - name: macula
          # The Dockerfile builds this image. Push it to a registry that the cluster reaches, and add that name here.
          image: macula:0.5.0
          args: [run, /data]
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: MACULA_HOME, value: /data }
            # With IPv6, write "[$(POD_IP)]" in these two.
            - { name: MACULA_TRANSPORT__LISTEN, value: "$(POD_IP):7400" }
            - { name: MACULA_ADMIN__LISTEN, value: "$(POD_IP):9464" }
            - { name: MACULA_ADMIN__PUBLIC_METRICS, value: "true" }
            # The name of the Service has the addresses of all pods.
            - { name: MACULA_MESH__SEEDS, value: "macula:7400" }
            - { name: MACULA_MESH__RETRY_MAX, value: 5s }
            - { name: MACULA_CONSENSUS__EXPECTED_VOTERS, value: "3" }
          ports:
            - { name: mesh, containerPort: 7400, protocol: UDP }
            - { name: metrics, containerPort: 9464 }
          securityContext: *restricted
          resources: { requests: { cpu: 100m, memory: 256Mi } }
          # A voter with a large store reads it before it answers.
          startupProbe: { httpGet: { path: /healthz, port: metrics }, periodSeconds: 2, failureThreshold: 300 }
          livenessProbe: { httpGet: { path: /healthz, port: metrics }, periodSeconds: 10, timeoutSeconds: 5 }
          readinessProbe: { httpGet: { path: /readyz, port: metrics }, periodSeconds: 2, timeoutSeconds: 2 }
          volumeMounts: [{ name: data, mountPath: /data }]
        # Copies the certificates that change in the Secret, which the node then loads by itself. The comparison is with
        # the last copy, since the node also renews its certificate itself.
        - name: certificates
          image: busybox:1.38
          command:
            - sh
            - -c
            - |
              trap exit TERM
              while :; do
                for new in /secrets/$(hostname)/*.pem; do
                  old=/data/${new##*/}
                  cmp -s "$new" "$old.copied" && continue
                  install -m 600 "$new" "$old.new" && mv "$old.new" "$old" && install -m 600 "$new" "$old.copied"
                done
                sleep 5 & wait
              done
          securityContext: *restricted
          resources: { requests: { cpu: 1m, memory: 8Mi } }
          volumeMounts: *identities
      volumes:
        - { name: macula-0, secret: { secretName: macula-0, defaultMode: 0440 } }
        - { name: macula-1, secret: { secretName: macula-1, defaultMode: 0440 } }
        - { name: macula-2, secret: { secretName: macula-2, defaultMode: 0440 } }
        - { name: macula-3, secret: { secretName: macula-3, defaultMode: 0440, optional: true } }
        - { name: macula-4, secret: { secretName: macula-4, defaultMode: 0440, optional: true } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        # A store of 1 GiB, its log, and two snapshots.
        resources: { requests: { storage: 8Gi } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: macula-workers }
spec:
  replicas: 2
  selector: { matchLabels: { app: macula-worker } }
  template:
    metadata:
      labels: { app: macula-worker }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        prometheus.io/path: /metrics
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: macula
          # Put the image of your own program here: `Node::open` reads the same variables.
          image: macula:0.5.0
          args: [run, /data/node]
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: MACULA_HOME, value: /data/node }
            # The token has the seed, the roles and the realm, so the pod needs nothing else.
            - { name: MACULA_ENROL_TOKEN, valueFrom: { secretKeyRef: { name: macula-workers, key: token } } }
            - { name: MACULA_TRANSPORT__LISTEN, value: "$(POD_IP):7400" }
            - { name: MACULA_ADMIN__LISTEN, value: "$(POD_IP):9464" }
            - { name: MACULA_ADMIN__PUBLIC_METRICS, value: "true" }
          ports:
            - { name: mesh, containerPort: 7400, protocol: UDP }
            - { name: metrics, containerPort: 9464 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources: { requests: { cpu: 100m, memory: 128Mi } }
          # The node tries to enrol for a minute before it answers.
          startupProbe: { httpGet: { path: /healthz, port: metrics }, periodSeconds: 2, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /healthz, port: metrics }, periodSeconds: 10, timeoutSeconds: 5 }
          readinessProbe: { httpGet: { path: /readyz, port: metrics }, periodSeconds: 2, timeoutSeconds: 2 }
          volumeMounts: [{ name: data, mountPath: /data }]
      volumes:
        - { name: data, emptyDir: {} }
