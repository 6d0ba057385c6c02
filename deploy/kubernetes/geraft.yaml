# kubectl apply --filename deploy/kubernetes/geraft.yaml
# Three nodes, each with a volume and a name of its own. Only pods with the label geraft-client reach them.
# The Secret geraft must exist, with what `geraft secret` prints under the key `secret`. deploy/kubernetes-tls uses certificates instead.
apiVersion: v1
kind: Service
metadata:
  name: geraft
  labels: {app: geraft}
spec:
  clusterIP: None  # one name with the addresses of all nodes, and geraft-0.geraft and so on for each
  publishNotReadyAddresses: true  # members must reach each other before any of them is ready
  selector: {app: geraft}
  ports:
    - {name: geraft, port: 7001}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: geraft
  labels: {app: geraft}
spec:
  serviceName: geraft
  replicas: 3
  podManagementPolicy: Parallel  # the first one alone has no quorum, and would never be ready
  minReadySeconds: 10  # an update goes on once a restarted node has had time to catch up
  selector:
    matchLabels: {app: geraft}
  template:
    metadata:
      labels: {app: geraft, geraft-client: "yes"}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: geraft}
      containers:
        - name: geraft
          image: geraft
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --id=$(POD_NAME)
            - --listen=0.0.0.0:7001
            - --advertise=$(POD_NAME).geraft:7001
            - --bootstrap=geraft-0=geraft-0.geraft:7001,geraft-1=geraft-1.geraft:7001,geraft-2=geraft-2.geraft:7001
            - --data-dir=/data/node
          env:
            - {name: GERAFT_SECRET, valueFrom: {secretKeyRef: {name: geraft, key: secret}}}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The name of the service, which the web page and its API accept as a host name.
            - {name: GERAFT_WEB_HOSTS, value: geraft}
          ports:
            - {name: geraft, containerPort: 7001}
          # A leader transfers leadership before it ends. SIGTERM does that too, but this also waits for the new leader.
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, "geraft transfer --from $POD_NAME --seeds 127.0.0.1:7001"]
          startupProbe:
            httpGet: {path: /health, port: geraft, scheme: HTTPS}
            failureThreshold: 120
            periodSeconds: 5
          livenessProbe:  # asks for the node alone: without a leader a restart helps nobody
            httpGet: {path: /health, port: geraft, scheme: HTTPS}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: geraft, scheme: HTTPS}
            timeoutSeconds: 5
            periodSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: geraft
spec:
  maxUnavailable: 1  # two of three are a majority
  selector:
    matchLabels: {app: geraft}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: geraft
spec:
  podSelector:
    matchLabels: {app: geraft}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {geraft-client: "yes"}
      ports:
        - {port: geraft}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: geraft-backup
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {geraft-client: "yes"}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: geraft
              imagePullPolicy: IfNotPresent
              args: [backup, "file:///backups", --keep=48, "--seeds=geraft:7001"]
              env:
                - {name: GERAFT_SECRET, valueFrom: {secretKeyRef: {name: geraft, key: secret}}}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: geraft-backups}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: geraft-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
