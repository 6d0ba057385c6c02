# kubectl apply --kustomize deploy/kubernetes-tls
# deploy/kubernetes with certificates instead of one secret. The secrets geraft-0, geraft-1, geraft-2 and geraft-backup must exist,
# each with the three files that `geraft certs` or cert-manager writes.
resources: [../kubernetes]
patches:
  - target: {kind: StatefulSet, name: geraft}
    patch: |-
      - {op: test, path: /spec/template/spec/containers/0/env/0/name, value: GERAFT_SECRET}
      - {op: remove, path: /spec/template/spec/containers/0/env/0}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --tls-dir=/tls/$(POD_NAME)}
      - op: replace
        path: /spec/template/spec/containers/0/lifecycle/preStop/exec/command/2
        value: geraft transfer --from $POD_NAME --seeds 127.0.0.1:7001 --tls-dir /tls/$POD_NAME
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: tls
          projected:
            sources:
              - secret: {name: geraft-0, items: [{key: ca.crt, path: geraft-0/ca.crt}, {key: tls.crt, path: geraft-0/tls.crt}, {key: tls.key, path: geraft-0/tls.key}]}
              - secret: {name: geraft-1, items: [{key: ca.crt, path: geraft-1/ca.crt}, {key: tls.crt, path: geraft-1/tls.crt}, {key: tls.key, path: geraft-1/tls.key}]}
              - secret: {name: geraft-2, items: [{key: ca.crt, path: geraft-2/ca.crt}, {key: tls.crt, path: geraft-2/tls.crt}, {key: tls.key, path: geraft-2/tls.key}]}
  - target: {kind: CronJob, name: geraft-backup}
    patch: |-
      - {op: remove, path: /spec/jobTemplate/spec/template/spec/containers/0/env}
      - {op: add, path: /spec/jobTemplate/spec/template/spec/containers/0/args/-, value: --tls-dir=/tls}
      - {op: add, path: /spec/jobTemplate/spec/template/spec/containers/0/volumeMounts/-, value: {name: tls, mountPath: /tls, readOnly: true}}
      - {op: add, path: /spec/jobTemplate/spec/template/spec/volumes/-, value: {name: tls, secret: {secretName: geraft-backup}}}
